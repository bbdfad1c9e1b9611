"""Terminal UI of `roost top`. `rows` and `view_state` are pure; `drawing` renders and `terminal` reads keys."""
