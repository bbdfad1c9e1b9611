"""The secrets of URLs reach no error message, log or audit log."""

import json
import random
import subprocess
import sys
import textwrap

import pytest

from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed, NoWorkers
from roost.cluster.model_spec import check_secrets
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


ODD = [
    "password: '",
    'password = "',
    "api_key: [",
    "--api-key ",
    "HF_TOKEN=",
    "://",
    "?",
    "@",
    "'",
    '"',
    "\\",
    "\n",
    "]",
    "}",
    ",",
    "é",
    "a ",
]


def drawn_table(rng, depth=0):
    """Draw a table of odd texts, and of secrets that contain "hush"."""

    def odd():
        return "".join(rng.choices(ODD, k=rng.randint(0, 4)))

    table = {}
    for number in range(rng.randint(1, 5)):
        secret = f"hush{odd()}hush"
        forms = [
            {f"text{number}": odd()},
            {f"list{number}": [odd(), 1.5, None, odd()]},
            {f"env{number}.HF_TOKEN": secret},
            {f"{number}_api_key": [secret, secret]},
            {f"args{number}": [odd(), "--api-key", secret, secret, "--dtype", odd(), f"--hf-token={secret}", odd()]},
            {f"source{number}": "https://me:hush@files.example/a?key=hush"},
            {f"json{number}": json.dumps({"text": odd(), "password": secret})},
        ]
        table |= {f"table{number}": drawn_table(rng, depth + 1)} if depth < 2 and rng.random() < 0.2 else rng.choice(forms)
    return table


def shape_of(value):
    if isinstance(value, dict):
        return {key: shape_of(each) for key, each in value.items()}
    return list(map(shape_of, value)) if isinstance(value, list) else type(value)


def test_any_json_stays_valid_and_keeps_its_keys_but_no_secret():
    for seed in range(500):
        table = drawn_table(random.Random(seed))
        shown = without_secrets(json.dumps(table, ensure_ascii=seed % 2 == 0))
        assert shape_of(json.loads(shown)) == shape_of(table), seed
        assert "hush" not in shown, seed


@pytest.mark.parametrize(
    "text", ['{"password": "hush", "password": ""}', '{"http://a:hush@b/": 1, "http://c:hush@b/": 2}', '{"password": "hush", ']
)
def test_unusual_json_shows_no_secret_either(text):
    shown = without_secrets(text)
    assert ("hush" in shown, shown.count('": ')) == (False, text.count('": '))


@pytest.mark.parametrize(
    ("settings", "field"),
    [
        ({"args": ["--api-key", "hush"]}, "args"),
        ({"args": ["--hf-token=hush"]}, "args"),
        ({"command": ["sh", "-c", "HF_TOKEN=hush serve"]}, "command"),
        ({"command": ["sh", "-c", "serve --api-key 'a hush'"]}, "command"),
        ({"options": {"env": {"HF_TOKEN": "hush"}}}, "options.env.HF_TOKEN"),
        ({"source": "https://files.example/a.gguf?key=hush"}, "source"),
    ],
)
def test_settings_that_were_shown_without_their_secret_are_refused(settings, field):
    check_secrets(settings)
    with pytest.raises(InvalidField) as refusal:
        check_secrets(json.loads(without_secrets(json.dumps(settings))))
    assert refusal.value.field == field


def test_other_dots_are_not_a_hidden_secret():
    check_secrets(
        {"args": ["--stop", "...", "--api-key", "a...b"], "request": {"system": "Write API_KEY=...", "defaults": {"stop": ["..."]}}}
    )
