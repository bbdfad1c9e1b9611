"""The coordinator: a central scheduler that receives worker reports, routes requests and sends commands."""
