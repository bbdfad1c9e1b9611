"""`roost models import` converts llama-swap configurations, and `roost models add` writes `command` entries."""

import pytest
import yaml

from roost.cli.catalogue_text import entries_text
from roost.cli.llama_swap.convert import ImportHost, convert
from roost.cluster.catalogue import parse_catalogue
from roost.cluster.errors import InvalidField
from roost.worker.engines.command.command_line import template_of

SERVE = "serve --port ${PORT}"
KEYS = {"LLAMA_API_KEY": "KEY", "VLLM_API_KEY": "KEY"}
VALUES = {"port": "7", "file": "FILE", "key": "KEY", "name": "NAME"}


def converted(config, existing="", **environment):
    """Return the outcome by model name, the resulting catalogue and the global notes."""
    text = config if isinstance(config, str) else yaml.safe_dump(config, sort_keys=False)
    host = ImportHost(environment, lambda path: path if path.startswith("/here/") else "")
    result = convert(text, "config.yaml", parse_catalogue(existing, ""), host)
    added = entries_text({model.name: model.entry for model in result.models if model.entry})
    return {model.name: model for model in result.models}, parse_catalogue(f"{existing}\n{added}", ""), result.notes


def one(environment=None, **keys):
    models, catalogue, _ = converted({"models": {"m": {"cmd": SERVE, **keys}}}, **environment or {})
    return models["m"], catalogue.get("m") if "m" in catalogue else None


def started(spec):
    return template_of(spec).filled(VALUES)


def keys_of(notes):
    return {note.partition(":")[0] for note in notes}


def test_every_key_with_an_equivalent_is_carried_over():
    _, catalogue, notes = converted("""
healthCheckTimeout: 5
globalTTL: 300
unloadTimeout: 20
macros:
  ctx: 4096
  attention: on
  server: |
    llama-server --port ${PORT}
    # a comment in a macro
    -c ${ctx} -fa ${attention}
hooks: {on_startup: {preload: [small]}}
models:
  3.10: &base
    macros: {ctx: 512}
    cmd: |
      ${server} \\
        # it's ${undefined}
        -m "/here/my model.gguf" --alias ${MODEL_ID}
    cmdStop: halt ${MODEL_ID} ${PORT}
    env: ["A=b=c", "EMPTY="]
    aliases: [small]
    checkEndpoint: none
    useModelName: org/${MODEL_ID}
    concurrencyLimit: 2
  other:
    <<: *base
    macros:
    aliases: []
    ttl: 0
    unloadTimeout: 3
""")
    first, other = catalogue
    line = started(first)
    assert line.command == ("llama-server", "--port", "7", "-c", "512", "-fa", "on", "-m", "FILE", "--alias", "3.10")
    assert (line.stop_command, line.env) == (("halt", "3.10", "7"), {"A": "b=c", "EMPTY": "", **KEYS})
    assert (line.ready_path, line.served_name, first.source) == ("none", "org/3.10", "path:/here/my model.gguf")
    assert (first.aliases, first.idle_unload_s, first.max_parallel, first.copies.at_least) == (("small",), 300, 2, 1)
    assert (first.options["ready_timeout_s"], first.options["stop_timeout_s"], other.options["stop_timeout_s"]) == (15, 20, 3)
    assert (other.command[4], other.command[-1], other.idle_unload_s, other.copies.at_least) == ("4096", "other", 0, 0)
    assert not notes


def test_keys_without_an_equivalent_are_reported():
    model = {"cmd": f"{SERVE} -m /here/a", "filters": {"stripParams": "top_k"}, "tll": 5, "cmdStop": "kill ${PID}"}
    config = {"models": {"m": model}, "groups": {}, "peers": {}, "hooks": {"on_exit": [], "on_startup": {"preload": ["gone"]}}}
    models, catalogue, notes = converted(config)
    assert keys_of(models["m"].notes) == {"tll", "cmdStop"}
    assert keys_of(notes) == {"groups", "peers", "hooks.on_exit", "hooks.on_startup.preload"}
    assert not catalogue.get("m").stop_command


@pytest.mark.parametrize("text", ["{name}", "{word}{port}", "{brace}", "{{port}}", '{"a": {"b": 1}}', "{% if x %}{{ x }}{y}"])
def test_braces_reach_the_server_as_written(text):
    _, spec = one(cmd=f"{SERVE} '{text}'", env=[f"X={text}"])
    assert (started(spec).command[-1], started(spec).env["X"]) == (text, text)


@pytest.mark.parametrize(
    ("arguments", "source"),
    [
        ("s --model=/here/a", "path:/here/a"),
        ("python -m vllm --model /here/a", "path:/here/a"),
        ("s -m /gone", ""),
        ("docker run -m /here/a", ""),
    ],
)
def test_only_a_model_file_on_this_machine_becomes_the_source(arguments, source):
    _, spec = one(cmd=f"{arguments} ${{PORT}}")
    assert spec.source == source
    assert " ".join(spec.command).replace("{file}", "/here/a") == f"{arguments} {{port}}"


def test_plain_variables_are_copied_and_secrets_are_not():
    environment = {"HOME": "/here", "HF_TOKEN": "hunter2", "MY_KEY": "hunter2", "PROXY": "http://me:hunter2@proxy"}
    env = ["HF_TOKEN=${env.HF_TOKEN}", "OTHER=${env.MY_KEY}", "P=${env.PROXY}", "U=${env.UNSET}"]
    model, spec = one(environment, cmd=SERVE + " -m ${env.HOME}/a --api-key ${env.MY_KEY}", env=env)
    passed = {"HF_TOKEN": "${HF_TOKEN}", "OTHER": "${MY_KEY}", "P": "${PROXY}", "U": "${UNSET}", **KEYS}
    assert (spec.source, started(spec).command[-1], started(spec).env) == ("path:/here/a", "KEY", passed)
    assert keys_of(model.notes) == {"cmd", "env", "${env.HOME}"}
    rejected, _ = one(environment, cmd=SERVE + " --hf-token ${env.HF_TOKEN}")
    assert "HF_TOKEN" in rejected.error
    assert "hunter2" not in f"{model} {rejected}"


def test_a_fixed_port_is_kept_unless_models_share_it():
    ports = {"alone": (1, "--port"), "a": (2, "--port"), "b": (2, "-p")}
    sections = {name: {"cmd": f"s {flag} {port}", "proxy": f"http://localhost:{port}/"} for name, (port, flag) in ports.items()}
    models, catalogue, _ = converted({"models": sections})
    assert {spec.name: (spec.options.get("port"), spec.command[-1]) for spec in catalogue} == {
        "alone": (1, "1"),
        "a": (None, "{port}"),
        "b": (2, "2"),
    }
    assert "proxy" in keys_of(models["b"].notes)


@pytest.mark.parametrize(
    ("keys", "culprit"),
    [
        ({"cmd": None}, "cmd"),
        ({"cmd": ["a", "b"]}, "cmd"),
        ({"cmd": "serve"}, "cmd"),
        ({"cmd": f"{SERVE} 'open"}, "cmd"),
        ({"cmd": SERVE + " ${nothing}"}, "cmd"),
        ({"cmd": SERVE + " ${env.UNSET}"}, "cmd"),
        ({"cmd": SERVE + r" -m C:\models\a.gguf"}, "cmd"),
        ({"cmd": SERVE + " ${m40}", "macros": {"m0": "x"} | {f"m{n + 1}": f"${{m{n}}}" * 2 for n in range(40)}}, "cmd"),
        ({"proxy": "https://elsewhere.example/api"}, "proxy"),
        ({"proxy": "http://1.2.3.400:80"}, "options.host"),
        ({"ttl": "5m"}, "ttl"),
        ({"ttl": -5}, "idle_unload_s"),
        ({"env": {"A": "b"}}, "env"),
        ({"aliases": "x"}, "aliases"),
    ],
)
def test_a_model_that_cannot_run_is_reported_and_the_others_are_imported(keys, culprit):
    models, catalogue, _ = converted({"models": {"bad": {"cmd": SERVE, **keys}, "good": {"cmd": SERVE}}})
    assert models["bad"].error.startswith(culprit)
    assert catalogue.names == ("good",)


@pytest.mark.parametrize(
    "text",
    ["", "- a", "models: [a]", "models:\n\ta: 1", "models: {a: {}, a: {}}", "a: 1\n---\nb: 2", "a: *b", "\0", "[" * 5000],
    ids=lambda text: repr(text[:24]),
)
def test_a_file_that_is_not_a_configuration_is_rejected(text):
    with pytest.raises(InvalidField) as caught:
        converted(text)
    assert caught.value.field == "file"


def test_existing_names_and_aliases_are_never_taken_over():
    existing = '[models.mine]\nsource = "path:a.gguf"\naliases = ["fast"]\n'
    sections = {name: {"cmd": SERVE, "aliases": ["fast", "mine", "free", "last"]} for name in ("mine", "fast", "new", "last")}
    models, catalogue, _ = converted({"models": sections}, existing)
    assert {spec.name: spec.aliases for spec in catalogue} == {"mine": ("fast",), "new": ("free",), "last": ()}
    assert [name for name, model in models.items() if model.is_listed] == ["mine", "fast"]
    assert "aliases" in keys_of(models["new"].notes)


async def test_import_appends_once_and_a_dry_run_writes_nothing(roost, tmp_path):
    config, file, before = tmp_path / "config.yaml", tmp_path / "models.toml", '# mine\n[models.a]\nsource = "path:a.gguf"\n'
    config.write_text(f"models:\n  b:\n    cmd: {SERVE} -m beside.gguf café\n  broken: {{}}\n", encoding="utf-16", newline="\r\n")
    (tmp_path / "beside.gguf").touch()
    file.write_text(before)
    arguments = ("models", "import", str(config), "--models", str(file))
    dry = await roost(*arguments, "--dry-run", env={"PYTHONIOENCODING": "ascii"})
    assert parse_catalogue(dry.out, "").get("b").source == f"path:{tmp_path}/beside.gguf"
    assert file.read_text() == before
    for _ in range(2):
        assert (await roost(*arguments)).code == 1
        assert file.read_text() == f"{before}\n{dry.out}"


async def test_add_writes_a_command_or_a_preset(roost, tmp_path):
    file = tmp_path / "models.toml"
    add = ("models", "add", "--models", str(file))
    await roost(*add, "own", "--", "serve", "--port", "{port}", "--set", "a b")
    await roost(*add, "qwen", "--preset", "vllm", "--source", "hf:a/b", "--", "--enforce-eager")
    assert (await roost(*add, "nothing")).code != 0
    own, qwen = parse_catalogue(file.read_text(), "")
    assert own.command == ("serve", "--port", "{port}", "--set", "a b")
    assert (qwen.preset, qwen.source, qwen.args) == ("vllm", "hf:a/b", ("--enforce-eager",))


@pytest.mark.parametrize(
    ("proxy", "host", "port"),
    [
        ("http://127.0.0.2:${PORT}", "127.0.0.2", None),
        ("http://[::1]:${PORT}/", "::1", None),
        ("http://172.17.0.1:8000", "172.17.0.1", 8000),
        ("http://host.docker.internal:${PORT}", "host.docker.internal", None),
        ("http://vllm", "vllm", 80),
        ("http://0.0.0.0:${PORT}", None, None),
    ],
)
def test_the_address_of_proxy_is_carried_over(proxy, host, port):
    _, spec = one(proxy=proxy)
    assert (spec.options.get("host"), spec.options.get("port")) == (host, port)


def test_the_port_may_reach_the_server_through_its_environment():
    _, spec = one(cmd="serve", env=["LLAMA_ARG_PORT=${PORT}"])
    assert started(spec).env == {"LLAMA_ARG_PORT": "7", **KEYS}


@pytest.mark.parametrize("cmd", ["docker run -p 9000:9000 image --port 9000", 'bash -c "source setvars.sh && exec serve --port 9000"'])
def test_a_shared_port_stays_if_the_command_has_it_elsewhere_than_in_a_flag(cmd):
    _, catalogue, _ = converted({"models": {name: {"cmd": cmd, "proxy": "http://127.0.0.1:9000"} for name in "ab"}})
    assert [(spec.fixed_port, "{port}" in " ".join(spec.command)) for spec in catalogue] == [(9000, False)] * 2


def test_without_proxy_the_port_in_the_command_is_used():
    assert one(cmd="sd-server --listen-port 9999")[1].fixed_port == 9999


def test_a_macro_that_is_a_mapping_stops_only_the_commands_that_use_it():
    models = {"good": {"cmd": SERVE, "filters": {"setParams": "${rules}"}}, "bad": {"cmd": SERVE + " ${rules}"}}
    _, catalogue, _ = converted({"macros": {"rules": {"top_k": 1}}, "models": models})
    assert catalogue.names == ("good",)


async def test_an_entry_with_a_hidden_secret_is_not_imported(tmp_path, roost):
    config, file = tmp_path / "config.yaml", tmp_path / "models.toml"
    config.write_text(yaml.safe_dump({"models": {"m": {"cmd": f"{SERVE} --hf-token ..."}}}))
    result = await roost("models", "import", str(config), "--models", str(file))
    assert result.code
    assert "secret" in result.err
    assert not file.exists()
