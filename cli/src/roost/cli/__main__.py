"""Run the `roost` command as `python -m roost.cli`."""

from roost.cli.command import main

main()
