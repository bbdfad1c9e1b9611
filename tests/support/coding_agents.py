"""Run the real Codex CLI, Claude Code and opencode for one turn against a gateway, with the settings that the guide prints.

Each gets an empty home folder, with telemetry and update checks off. Any request for another host goes to a stand-in proxy that rejects it.
"""

import json
import os
import re
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from scripted_server import scripted_server

GUIDE = Path(__file__).parents[2] / "docs/call/agents.md"
CODEX_OFF = """
check_for_update_on_startup = false
analytics.enabled = false
feedback.enabled = false
otel.metrics_exporter = "none"
features = { apps = false, plugins = false, shell_snapshot = false }
"""
CODEX_NO_RETRIES = """
request_max_retries = 0
stream_max_retries = 0
"""
OPENCODE_OFF = ("AUTOUPDATE", "DEFAULT_PLUGINS", "LSP_DOWNLOAD", "MODELS_FETCH", "SHARE")


@dataclass(frozen=True)
class AgentTurn:
    """The exit code of an agent, its standard output, and its standard error."""

    code: int
    answer: str
    log: str


def guide_settings(language: str, url: str, model: str) -> str:
    """Return the guide's block of this language, for another gateway and model."""
    [block] = re.findall(rf"```{language}\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    return block.replace("http://127.0.0.1:8080", url).replace("coder", model)


def codex(folder: Path, url: str, model: str, prompt: str, timeout_s: float = HANG_TIMEOUT_S) -> AgentTurn:
    """Run `codex exec` in `folder`, without a sandbox, which most containers cannot provide."""
    (home := folder / "home/.codex").mkdir(parents=True)
    (home / "config.toml").write_text(CODEX_OFF + guide_settings("toml", url, model) + CODEX_NO_RETRIES)
    return _run(["codex", "exec", "--skip-git-repo-check", "--sandbox", "danger-full-access", prompt], folder, {}, timeout_s)


def claude(folder: Path, url: str, model: str, prompt: str, timeout_s: float = HANG_TIMEOUT_S) -> AgentTurn:
    """Run `claude --print` in `folder`. It may read that folder's files without asking."""
    settings = dict(re.findall(r"export (\w+)=(\S+)", guide_settings("sh", url, model)))
    return _run(["claude", "--print", prompt], folder, settings | {"CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}, timeout_s)


def opencode(folder: Path, url: str, model: str, prompt: str, timeout_s: float = HANG_TIMEOUT_S) -> AgentTurn:
    """Run `opencode run` in `folder`."""
    config = json.loads(guide_settings("json", url, model)) | {"enabled_providers": ["roost"], "snapshot": False}
    settings = {f"OPENCODE_DISABLE_{name}": "1" for name in OPENCODE_OFF}
    settings |= {"OPENCODE_CONFIG_CONTENT": json.dumps(config), "npm_config_offline": "true"}
    return _run(["opencode", "run", "--title", "test", prompt], folder, settings, timeout_s)


def _run(command: Sequence[str], folder: Path, settings: Mapping[str, str], timeout_s: float) -> AgentTurn:
    (folder / "home").mkdir(exist_ok=True)
    answer, log = folder / "home/stdout", folder / "home/stderr"
    with scripted_server() as proxy, answer.open("wb") as out, log.open("wb") as err:
        proxy.script = lambda call: call.reply({}, 403)
        proxies = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"), f"http://127.0.0.1:{proxy.server_port}")
        environment = {"PATH": SEARCH_PATH, "HOME": str(folder / "home"), "NO_PROXY": "127.0.0.1", **proxies, **settings}
        with subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=err, start_new_session=True
        ) as process:
            with suppress(subprocess.TimeoutExpired):
                process.wait(timeout_s)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    return AgentTurn(process.returncode, answer.read_text(errors="replace"), log.read_text(errors="replace"))
