"""Everything that a release offered to programs is still there. Additions are fine.

The surface is reached only by public ways (entry points, --help, documented imports, HTTP), so private modules may move.
"""

import enum
import http.client
import importlib
import importlib.util
import inspect
import json
import pkgutil
import re
import socket
import time
from contextlib import suppress
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path

import pytest
import typer.main
import yaml
from fork_server import run, start
from google.protobuf import descriptor_pb2
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from stored_releases import FIXTURES, private_copy
from unique_ports import free_ports

import roost.api.v1
import roost.v1
from roost.sim import Simulation, exponential, poisson

ROOT = Path(__file__).parents[2]
# These pass their arguments on to another program, so their flags are read from --help.
FORWARDED = {
    **{f"roost {service}": (f"roost.{service}",) for service in ("coordinator", "worker", "gossip", "gateway")},
    "roost prepare": ("roost.worker", "prepare"),
    "roost simulate": ("roost.sim",),
    "roost experiment": ("roost.sim.experiments",),
}
CHANGED = ("roost.client.Embedding",)  # the changelog has their upgrade steps


@cache
def sources():
    folders = [*ROOT.glob("*/src/roost"), *ROOT.glob("*/*/src/roost")]
    return "\n".join(path.read_text("utf-8") for folder in folders for path in folder.rglob("*.py"))


@cache
def help_texts():
    environment = {**clean_environment(), "COLUMNS": "400", "NO_COLOR": "1"}
    programs = {"roost": ("roost.cli",), **FORWARDED}
    return {name: run(*program, "--help", environment=environment).stdout for name, program in programs.items()}


@cache
def commands():
    app = typer.Typer()
    for register in {each.load() for each in entry_points(group="roost.verbs")}:
        register(app)

    def walk(name, command):
        yield name, command.params
        for subcommand, below in getattr(command, "commands", {}).items():
            yield from walk(f"{name} {subcommand}", below)

    return dict(walk("roost", typer.main.get_command(app)))


def choices_of(parameter):
    choices = getattr(getattr(parameter, "type_descriptor", None) or parameter.type, "choices", None) or ()
    return {str(getattr(each, "value", each)) for each in choices}


def test_commands_accept_the_same_flags_and_arguments(surface):
    for name, old in surface["commands"].items():
        assert name in commands()
        if name in {"roost", *FORWARDED}:
            continue
        arguments = [each for each in commands()[name] if each.param_type_name == "argument"]
        flags = {flag: each for each in commands()[name] if each not in arguments for flag in (*each.opts, *each.secondary_opts)}
        for flag, was in old["flags"].items():
            if flag not in flags:
                assert f"`{name} {flag}`" in (ROOT / "CHANGELOG.md").read_text("utf-8"), "a removed flag needs an upgrade step"
                continue
            assert was["value"] != flags[flag].is_flag, f"{name} {flag}"
            assert not choices_of(flags[flag]) or set(was["choices"]) <= choices_of(flags[flag]), f"{name} {flag}"
        assert all(old["flags"].get(flag, {}).get("required") for flag, now in flags.items() if now.required), name
        assert len(arguments) >= len(old["arguments"]), name
        assert sum(each.required for each in arguments) <= sum(each["required"] for each in old["arguments"]), name


@pytest.mark.slow
def test_services_accept_the_same_flags_and_variables(surface):
    for name in surface["commands"].keys() & help_texts().keys():
        old, words = surface["commands"][name], set(re.findall(r"[\w-]+", help_texts()[name]))
        choices = {choice for each in (*old["flags"].values(), *old["arguments"]) for choice in each["choices"]}
        assert (old["flags"].keys() | choices) - words == set(), name
    variables = set(re.findall(r"ROOST_\w+", "\n".join(help_texts().values()))) | set(re.findall(r'"(ROOST_\w+)"', sources()))
    assert set(surface["environment"]) - variables == set()


def test_policies_keep_their_names(surface):
    for policy in surface["policies"]:
        assert len(Simulation(workers=2, arrivals=poisson(1), service=exponential(0.1), policy=policy).run(requests=2).waits) > 0


def test_documented_modules_can_be_run(surface):
    for module in surface["python_m"]:
        is_package = importlib.util.find_spec(module).submodule_search_locations is not None
        assert not is_package or importlib.util.find_spec(f"{module}.__main__"), module


def check_calls(name, old_parameters, function):
    """Each old parameter is "KIND:NAME", followed by "=" if it was optional. Bind the shortest and the longest old call."""
    signature = inspect.signature(function)
    signature = signature.replace(parameters=[each for each in signature.parameters.values() if each.name != "self"])
    old = [(*each.rstrip("=").split(":"), each.endswith("=")) for each in old_parameters]
    named = [each for each in old if each[0] in {"positional", "either", "keyword"}]
    try:
        for given in (named, [each for each in named if not each[2]]):
            by_place = [key for kind, key, _ in given if kind == "positional"]
            signature.bind(*by_place, **{key: key for kind, key, _ in given if kind != "positional"})
    except TypeError as error:
        pytest.fail(f"{name}: {error}")
    in_order = [key for kind, key, _ in old if kind == "either"]
    now = [each.name for each in signature.parameters.values() if each.kind is each.POSITIONAL_OR_KEYWORD]
    assert now[: len(in_order)] == in_order, name
    for each in signature.parameters.values():
        if each.kind is each.VAR_KEYWORD and (unpacked := re.fullmatch(r"Unpack\[(\w+)\]", str(each.annotation))):
            options = inspect.unwrap(function).__globals__[unpacked[1]].__annotations__
            assert {key for _, key, _ in named} <= {*signature.parameters, *options}, name


def has_instance_attribute(owner, member):
    ours = [base for base in owner.__mro__ if base.__module__.startswith("roost.")]
    if any(member in inspect.get_annotations(base) for base in ours):
        return True
    return any(re.search(rf"self\.{member}\b[^=\n]* = ", inspect.getsource(base)) for base in ours)


def test_python_names_keep_their_signatures(surface):
    roots = {root.replace(":", "."): pkgutil.resolve_name(root) for root in surface["python_roots"]}
    for name, was in surface["python"].items():
        if name.startswith(CHANGED):
            continue
        if name in roots:
            thing = roots[name]
        else:
            root, _, member = name.rpartition(".")
            if not hasattr(roots[root], member):
                assert has_instance_attribute(roots[root], member), name
                continue
            thing = getattr(roots[root], member)
        if was.get("parameters") is not None:
            check_calls(name, was["parameters"], thing)
        if "async" in was:
            assert inspect.iscoroutinefunction(thing) == was["async"], name
        if "bases" in was:
            assert set(was["bases"]) <= {base.__name__ for base in thing.__mro__}, name
        if "tuple" in was:
            assert list(thing._fields[: len(was["tuple"])]) == was["tuple"], name
        if isinstance(thing, enum.Enum):
            assert repr(thing.value) == was.get("value", repr(thing.value)), name


def describe_messages(prefix, messages, enums):
    for each in enums:
        yield from ((f"{prefix}.{each.name}.{value.name}", str(value.number)) for value in each.value)
    for each in messages:
        name = f"{prefix}.{each.name}"
        yield name, "message"
        for field in each.field:
            kind = field.type_name or descriptor_pb2.FieldDescriptorProto.Type.Name(field.type)
            yield f"{name}.{field.name}", f"{field.number} {'repeated ' if field.label == field.LABEL_REPEATED else ''}{kind}"
            if field.HasField("oneof_index"):  # HasField and WhichOneof depend on it
                yield f"presence {name}.{field.name}", "optional" if field.proto3_optional else each.oneof_decl[field.oneof_index].name
        yield from describe_messages(name, each.nested_type, each.enum_type)


def test_protobuf_fields_and_rpcs_are_unchanged(surface):
    now = {}
    names = [each.name for package in (roost.v1, roost.api.v1) for each in pkgutil.iter_modules(package.__path__, f"{package.__name__}.")]
    for name in names:
        module = importlib.import_module(name)
        now.update({f"python {name}.{each}": "name" for each in vars(module)})
        if not name.endswith("_pb2"):
            continue
        file = descriptor_pb2.FileDescriptorProto()
        module.DESCRIPTOR.CopyToProto(file)
        now.update(describe_messages(file.package, file.message_type, file.enum_type))
        for service in file.service:
            for rpc in service.method:
                shape = f"{'stream ' * rpc.client_streaming}{rpc.input_type} -> {'stream ' * rpc.server_streaming}{rpc.output_type}"
                now[f"rpc {file.package}.{service.name}/{rpc.name}"] = shape
    assert {name: now.get(name) for name in surface["proto"]} == surface["proto"]


def test_metrics_keep_their_types_and_labels(surface):
    """Read the generated metrics tables, on whichever page they are; `make lint` holds them to the code."""
    pages = "\n".join(path.read_text("utf-8") for path in (ROOT / "docs").rglob("*.md"))
    rows = re.findall(r"^\| `(roost_\w+)` \| (\w+) \| (.*?) \|", pages, re.MULTILINE)
    for key, was in surface["metrics"].items():
        name = key.rpartition(" ")[2]
        assert re.search(rf'"(roost_)?{name.removeprefix("roost_").removesuffix("_total")}(_total)?"', sources()), name
        labels = [set(re.findall(r"`(\w+)`", cell)) for each, kind, cell in rows if (each, kind) == (name, was["type"])]
        assert any(set(was["labels"]) <= each for each in labels), name


@cache
def monitoring():
    """Return what alert routes, users' own queries and links to dashboards can name."""
    found = set()
    for path in ROOT.glob("deploy/prometheus/rules/*.yml"):
        rules = [rule for group in yaml.safe_load(path.read_text("utf-8"))["groups"] for rule in group["rules"]]
        found |= {f"{kind} {rule[kind]}" for rule in rules for kind in ("alert", "record") if kind in rule}
    for path in ROOT.glob("deploy/grafana/dashboards/*.json"):
        dashboard = json.loads(path.read_text("utf-8"))
        name = f"dashboard {dashboard['uid']}"
        found |= {name, *(f"{name} variable {each['name']}" for each in dashboard["templating"]["list"])}
    return found


def test_alerts_recording_rules_and_dashboard_variables_keep_their_names(surface):
    assert set(surface.get("monitoring", ())) - monitoring() == set()


def test_the_monitoring_names_that_no_snapshot_has_are_kept():
    """Release 0.4.0 had these, but its snapshot lists no such names, and 0.5.0 lacked them."""
    variables = {f"dashboard roost-{name} variable instance" for name in ("overview", "cache", "queues", "control")}
    assert {"alert RoostRefusalsHigh", *variables} - monitoring() == set()


def await_listening(port, process):
    while process.poll() is None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.05)
    pytest.fail("the gateway ended")


def request(port, method, path, key=""):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_TIMEOUT_S)
    try:
        connection.request(method, path, headers={"Authorization": f"Bearer {key}"} if key else {})
        response = connection.getresponse()
        return response.status, response.getheader("Allow", ""), response.read(200) if response.status == 404 else b""
    finally:
        connection.close()


@pytest.mark.slow
def test_the_gateway_keeps_its_routes(surface, tmp_path):
    if not surface["routes"]:
        return
    first = free_ports(4)
    absent_cluster, grpc_port, api, console = range(first, first + 4)
    flags = [f"--cluster=127.0.0.1:{absent_cluster}", f"--port={grpc_port}", f"--http-port={api}", f"--metrics-port={console}"]
    flags.append(f"--state-dir={private_copy(FIXTURES / 'd93fb81c/outage/gateway', tmp_path / 'state')}")  # its snapshot has the key
    operator = (FIXTURES / "d93fb81c/expected/boss.token").read_text().strip()
    with (tmp_path / "gateway.log").open("ab") as log:
        gateway = start("roost.gateway", "--host=127.0.0.1", *flags, log=log, environment=clean_environment())
    try:
        await_listening(api, gateway)
        await_listening(console, gateway)
        for route in surface["routes"]:
            server, method, path = route.split()
            if path.startswith("/admin/"):
                assert request(api, method, path, operator)[0] in {200, 400, 503}, route  # most miss their body or their cluster
            elif server == "gateway":
                assert method in request(api, "PUT", path)[1], route  # a 405 lists the allowed methods
            else:
                status, _, body = request(console, method, path)
                assert status != 404 or b"problem" in body, route
    finally:
        gateway.kill()
        gateway.wait(timeout=HANG_TIMEOUT_S)
