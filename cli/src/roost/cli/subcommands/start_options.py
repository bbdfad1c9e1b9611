"""The options that `roost serve` and `roost up` share. Each command says what its default is."""

from typing import Annotated, Final

import typer

PORTS_PANEL: Final = "Addresses and ports"

Adopt = Annotated[
    list[str] | None,
    typer.Option(
        "--adopt",
        metavar="URL",
        help="A running server, such as Ollama, whose models to serve instead of the built-in ones; repeatable.",
        show_default=False,
    ),
]


def require_keys_option(variable: str | None = None) -> object:
    text = "Reject callers without a key from `roost api-keys`. Default: on if other machines can reach --host."
    return typer.Option("--require-keys/--no-require-keys", envvar=variable, show_envvar=False, show_default=False, help=text)


def memory_option(text: str) -> object:
    return typer.Option("--memory", metavar="SIZE", help=text, show_default=False)


def threads_option(default: str) -> object:
    text = f"CPU threads per model. Default: {default}."
    return typer.Option("--threads", metavar="N", min=1, max=256, help=text, show_default=False)


def state_dir_option(content: str, default: str) -> object:
    text = f"Folder for {content} of added models, keys and usage. Default: ~/.local/state/roost/{default}."
    return typer.Option("--state-dir", metavar="DIR", file_okay=False, resolve_path=True, help=text, show_default=False)


def host_option(text: str) -> object:
    return typer.Option("--host", metavar="ADDRESS", help=text, rich_help_panel=PORTS_PANEL)


def port_option(flag: str, text: str) -> object:
    return typer.Option(flag, metavar="PORT", min=0, max=65535, help=text, rich_help_panel=PORTS_PANEL)
