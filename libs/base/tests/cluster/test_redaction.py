"""The secrets of URLs reach no error message, log or audit log."""

import json
import subprocess
import sys
import textwrap

import pytest

from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed, NoWorkers
from roost.cluster.redaction import without_secrets

URL = "https://me:SECRET@files.example/a.gguf?token=SECRET"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (f"{URL}: 404", "https://files.example/a.gguf?...: 404"),
        ("for url 'https://cdn.example/b?X-Amz-Signature=SECRET&x=a@b'.", "for url 'https://cdn.example/b?...'."),
        ("https://SECRET@host/v1#model", "https://host/v1#model"),
        ("https://me:SEC@RET@host:8/v1", "https://host:8/v1"),
        ("https://me:SE/C?RET@host/v1", "https://host/v1"),
        ("postgresql://u:12/ab@h/db", "postgresql://h/db"),
        ("https://h:8080/a@b,postgres://u:12/a?b@c@h:5/db", "https://h:8080/a@b,postgres://h:5/db"),
        ("postgresql://h:5432/db?password=SEC@RET", "postgresql://h:5432/db?..."),
        ("https://host/a?SECRET'SECRET", "https://host/a?..."),
        ("http://a:1/x,postgresql://me:SECRET@[::1]:5/db?password=SECRET", "http://a:1/x,postgresql://[::1]:5/db?..."),
        (
            json.dumps({"source": f"{URL}é", "why": f"{URL}\nnext"}),
            '{"source": "%s", "why": "%s\\nnext"}' % (("https://files.example/a.gguf?...",) * 2),
        ),
    ],
)
def test_a_url_loses_its_userinfo_and_query(text, shown):
    assert without_secrets(text) == shown
    assert without_secrets(shown) == shown


@pytest.mark.parametrize("text", ["why? me@example.com", "hf:org/repo@main", "http://[::1]:80/org/repo@main#m", "is it http://host:80/v1?"])
def test_other_text_stays(text):
    assert without_secrets(text) == text


def test_no_error_holds_a_secret():
    for error in (ModelLoadFailed("m", URL), EngineFailed("m", URL), InvalidField("source", URL), NoWorkers(URL)):
        assert "files.example" in str(error)
        assert "SECRET" not in f"{error!r} {vars(error)}"


def test_no_log_holds_a_secret(tmp_path):
    program = f"""
        import logging, pathlib
        from roost.infra.auth.audit import Audit
        from roost.infra.auth.callers import Caller
        from roost.infra.auth.roles import Role
        from roost.infra.telemetry import logs
        from roost.v1.admin_pb2 import ConfigEntry

        for log_format in ("json", "console"):
            logs.configure("test", verbose=False, log_format=log_format, log_file=pathlib.Path(log_format))
            logs.get_logger().error("failed", urls=[{URL!r}], exc_info=OSError({URL!r}))
            logging.getLogger("library").warning({URL!r})
            logs.flush(60)
        long = ConfigEntry(name={URL!r}, settings_json="https://me:" + "SECRET" * 50 + "@files.example/a.gguf")
        Audit(pathlib.Path("audit"), logs.get_logger()).record("Put", Caller(Role.OPERATOR, "me"), long, "done")
        logs.flush(60)
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], cwd=tmp_path, check=True)
    for name in ("json", "console", "audit"):
        assert "files.example" in (text := (tmp_path / name).read_text())
        assert "SECRET" not in text
    assert all(map(json.loads, (tmp_path / "json").read_text().splitlines()))


@pytest.mark.parametrize(
    "settings",
    [
        {"args": ["--api-key", "hush", "hush too", "--dtype", "auto"]},
        {"args": ["--hf_token=hush it", "--admin-api-key", 'a"hush\\', "--dtype=auto"]},
        {"command": ["sh", "-c", 'HF_TOKEN=hush serve --api-key "a hush" --hf-token=hush --dtype auto']},
        {"args": ["-hft", "hush", "-fa", "auto"], "command": "llama-server -hft hush"},
        {"options": {"env": {"VLLM_API_KEY": "hush", "MODE": "auto"}}},
        {"log": "ServerArgs(api_key='hush', dtype='auto') {'api_key': ['hush', 'hush']}"},
        {"args": ["auto", "--api-key="], "last": "--api-key", "next": "serve --api-key "},
    ],
)
def test_the_secrets_of_flags_and_variables_are_hidden(settings):
    shown = without_secrets(json.dumps(settings))
    assert json.loads(shown).keys() == settings.keys()
    assert "auto" in shown
    assert "hush" not in shown + without_secrets(repr(settings))
    assert without_secrets(shown) == shown


def test_placeholders_and_similar_names_stay():
    text = json.dumps({"args": ["--api-key", "{key}", "--max-tokens", "5"], "api_key_env": "KEY", "env.HF_TOKEN": "${HF_TOKEN}"})
    assert without_secrets(text) == text
