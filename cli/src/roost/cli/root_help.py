"""The text of `roost --help`: the commands that most people need, and then the others by task."""

from collections.abc import Iterator
from typing import Any, Final

from roost.cli.exits import exit_codes_help
from roost.cli.typed_options import TypedGroup

SECTIONS: Final = {
    "Common commands": {
        "serve": "Serve models from this machine",
        "install-gpu": "Install llama.cpp's build for this machine's GPU",
        "pull": "Add a model from the hub",
        "models": "List, add, change and remove models",
        "top": "Watch the workers, their models and their queues",
        "doctor": "Find what is wrong, and how to fix it",
        "api-keys": "Create, limit and revoke callers' keys",
        "usage": "Show who used what",
        "init": "Start a cluster that other machines can join",
        "join": "Join this machine to that cluster",
    },
    "Models in memory": {
        "state": "Show what each worker has loaded",
        "load": "Load or pin a model",
        "unload": "Unload a model",
        "unpin": "Let a pinned model be evicted again",
        "logs": "Show the output of a model's server",
        "prepare": "Download a model's files in advance",
    },
    "Requests": {
        "batch": "Run a file of requests as background work",
        "requests": "List past or running requests",
        "explain": "Show why a request went to its worker",
        "cancel": "End a running request",
        "generate": "Generate text on a worker, without a gateway",
        "traffic": "Send test load",
    },
    "Machines": {
        "up": "Run a cluster of local processes",
        "join-token": "Manage the tokens for `roost join`",
        "nodes": "List and remove joined machines",
        "drain": "Move a worker's requests away",
        "restart": "Restart workers, one at a time",
        "database": "Check, back up and restore the database",
        "members": "Show the members of a gossip cluster",
    },
    "Access": {
        "tenants": "Set teams' shares and limits",
        "certs": "Create a CA and certificates by hand",
        "token": "Create a token for a service's tokens file",
        "keys": "Rotate gossip's encryption keys; see also api-keys",
    },
    "Single services": {
        "coordinator": "Run the central scheduler",
        "worker": "Run a worker",
        "gateway": "Run the endpoint that clients call",
        "gossip": "Run a worker's gossip sidecar",
    },
    "Study the scheduler": {
        "capacity": "Predict what more workers or memory would change",
        "schedule": "Show which worker a request would get",
        "plan": "Show the loads and moves that are proposed",
        "forecast": "Show each model's expected demand",
        "replay": "Replay recorded decisions",
        "simulate": "Simulate a cluster in virtual time",
        "experiment": "Compare central and gossip scheduling",
        "chaos": "Inject faults into a local cluster",
    },
}
_SUMMARY_COLUMNS: Final = 56


class RootGroup(TypedGroup):
    """The `roost` command. Typer's own help would put the options first, and every command's whole description after them."""

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names in the order of the help, which the manual's list of commands follows too."""
        del ctx
        listed = [name for section in SECTIONS.values() for name in section if name in self.commands]
        return list(dict.fromkeys([*listed, *self.commands]))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        del formatter  # like Typer's, this prints at once
        print("\n".join(self._help_lines(ctx)))

    def _help_lines(self, ctx: Any) -> Iterator[str]:
        yield "Usage: roost [OPTIONS] COMMAND [ARGS]..."
        yield "\nRoost routes inference requests to the worker that already holds the model."
        yield "Start with `roost serve`. For more, run `roost COMMAND --help`."
        listed = {name for section in SECTIONS.values() for name in section}
        plugins = {name: each.get_short_help_str(_SUMMARY_COLUMNS) for name, each in self.commands.items() if name not in listed}
        for title, section in (SECTIONS | {"Other commands": plugins}).items():
            installed = [name for name in section if name in self.commands]
            if installed:
                yield f"\n{title}:"
                yield from (f"  {name:<12} {section[name]}" for name in installed)
        yield "\nOptions:"
        for option in self.get_params(ctx):
            summary = (getattr(option, "help", "") or "").partition(",")[0].rstrip(".")
            yield f"  {', '.join(option.opts):<21} {summary}"
        yield f"\n{exit_codes_help()}"
