"""Run Python code with the interpreter and environment that a `vllm` program uses: `launcher.py ARGUMENTS PROGRAM`.

ARGUMENTS is a JSON list for the interpreter, in which "{script}" stands for vLLM's console script. PROGRAM is that script, or a shell
script that sets variables and ends with `exec .../vllm "$@"`. Any other program hides its interpreter, which is an error.

It runs as a script, with the standard library alone.
"""

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path

SCRIPT = "{script}"
MAX_SCRIPT_BYTES = 16_384
_ENTRY_POINT = "from vllm.entrypoints.cli.main import main"
_SHEBANG = re.compile(r"#![ \t]*(\S+)(?:[ \t]+(.*\S))?")
_LONG_SHEBANG = re.compile(r"""^'''exec' (.+) "\$0" "\$@"$""", re.MULTILINE)  # as pip and uv write for a long or relative path
_LAST_EXEC = re.compile(r"""^exec ((?:"[^\n]*/vllm"|(?:\S*/)?vllm)) "\$@"\s*\Z""", re.MULTILINE)
_READS_ARGUMENTS = re.compile(r"\$\{?[1-9@*#]|\b(shift|getopts|BASH_SOURCE)\b|^\s*for \w+\s*(;|$)", re.MULTILINE)


def command_for(program: str, text: str, arguments: list[str]) -> list[str] | None:
    """Return the command that passes `arguments` to the Python behind `program`, whose content is `text`. None if that is unknown."""
    if (shebang := _SHEBANG.match(text)) is None:
        return None
    interpreter = [word for word in shebang.groups() if word]
    if _ENTRY_POINT in text:
        filled = [program if word == SCRIPT else word for word in arguments]
        if long_form := _LONG_SHEBANG.search(text):
            return [*interpreter, "-c", f'exec {long_form[1]} "$@"', program, *filled]
        return [*interpreter, *filled]
    last = _LAST_EXEC.search(text)
    is_shell = any(Path(word).name in ("sh", "bash", "dash") for word in interpreter)
    if not (last and is_shell) or _READS_ARGUMENTS.search(before := text[: last.start()]):
        return None
    again = shlex.join([sys.executable, "-I", "-S", __file__, json.dumps(arguments)])
    return [*interpreter, "-c", f"{before}exec {again} {last[1]}", program]


def main() -> None:
    """Replace this process with the next program on the way to the interpreter."""
    arguments, program = json.loads(sys.argv[1]), shutil.which(sys.argv[2]) or sys.argv[2]
    with Path(program).open("rb") as file:
        head = file.read(MAX_SCRIPT_BYTES)
    command = command_for(program, os.fsdecode(head), arguments) if len(head) < MAX_SCRIPT_BYTES else None
    if command is None:
        sys.exit(f'{program} hides its Python: it is neither vLLM\'s own script, nor a shell script that ends with exec .../vllm "$@"')
    os.execv(command[0], command)  # noqa: S606


if __name__ == "__main__":
    main()
