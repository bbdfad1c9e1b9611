"""Entry point that `roost experiment` execs: `python -m roost.lab.experiments`."""

import typer

from roost.cli.typed_options import TypedCommand
from roost.lab.experiments.command import experiment


def main() -> None:
    app = typer.Typer(
        name="roost experiment", context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110}, add_completion=False
    )
    app.command(cls=TypedCommand)(experiment)
    app(prog_name="roost experiment")


if __name__ == "__main__":
    main()
