"""Open the files that earlier releases stored. That takes preparation: git keeps no file modes, and the fixtures have no TLS keys."""

import asyncio
import datetime as dt
import json
import os
import shlex
import shutil
import subprocess
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from hang_timeout import HANG_TIMEOUT_S

from roost.client import RoostClient

ROOT = Path(__file__).parents[2]
FIXTURES = Path(__file__).parents[1] / "compat/fixtures"
LAST_RELEASE = "cf0d782a"  # 0.6.0, the only one from which a cluster upgrades while it runs


def old_release(folder):
    """Unpack the last release's source, and return its PYTHONPATH, or "" if git does not have it."""
    folder.mkdir()
    unpack = f"set -o pipefail; git -C {shlex.quote(str(ROOT))} archive {LAST_RELEASE} cli/src libs services sim/src | tar -x"
    if subprocess.run(["bash", "-c", unpack], cwd=folder, capture_output=True, check=False).returncode:
        return ""
    metadata = folder / "cli/src/former_engine-0.dist-info"  # its built-in models name an engine that is no longer registered
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: former-engine\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text("[roost.engines]\nllamacpp = roost.worker.engines.llamacpp.declaration:KIND\n")
    return os.pathsep.join(map(str, (*folder.glob("*/src"), *folder.glob("*/*/src"))))


def private_copy(source, target):
    folder = shutil.copytree(source, target)
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return folder


def as_left(files):
    """Give a copy the file times that git does not keep."""
    for stamp in files.glob("cache/*/*.gguf.ok"):
        modified_ns = json.loads(stamp.read_text())["modified_ns"]
        os.utime(stamp.with_suffix(""), ns=(modified_ns, modified_ns))
    for mark in files.glob("serve/uploads/*/.unused"):
        mark.touch()  # an old mark would have its upload deleted
    return files


def replace_in(file, old, new):
    content = file.read_text()
    assert old in content
    file.write_text(content.replace(old, new))


def with_new_keys(folder, key_name=None, later=dt.timedelta(), authority=None):
    """Give the folder's certificates new keys in the release's format, and keep their names, extensions and, but for `later`, dates.

    With `authority`, the key of another folder's CA signs them.
    """
    keys = {}

    def key_of(name):
        return keys.setdefault(name, ec.generate_private_key(ec.SECP256R1()))

    authority = authority or key_of("authority")
    for file in folder.glob("*.pem"):
        old, name = x509.load_pem_x509_certificate(file.read_bytes()), file.stem if file.stem == "authority" else key_name or file.stem
        public = (authority if name == "authority" else key_of(name)).public_key()
        new = x509.CertificateBuilder(old.issuer, old.subject, public, old.serial_number)
        new = new.not_valid_before(old.not_valid_before_utc + later).not_valid_after(old.not_valid_after_utc + later)
        ids = (
            x509.SubjectKeyIdentifier.from_public_key(public),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key()),
        )
        for each in old.extensions:
            new = new.add_extension(next((one for one in ids if one.oid == each.oid), each.value), each.critical)
        file.write_bytes(new.sign(authority, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    for name, key in keys.items():
        (folder / f"{name}.key").touch(0o600)
        pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        (folder / f"{name}.key").write_bytes(pem)
    return folder


def with_one_new_authority(first, joined, later):
    """Like `with_new_keys`, for a first machine's folder and those of the machines that joined it. Join tokens also expire `later`."""
    with_new_keys(first, later=later)
    authority = serialization.load_pem_private_key((first / "authority.key").read_bytes(), None)
    registry = json.loads((first / "registry.json").read_text())
    for folder in joined:
        before = {file: file.read_text() for file in folder.glob("*.pem")}
        with_new_keys(folder, "node", later, authority)
        shutil.copyfile(first / "authority.pem", folder / "authority.pem")
        settings = (folder / "node.json").read_text()
        for file, old in before.items():
            new = file.read_text()
            settings = settings.replace(json.dumps(old), json.dumps(new))
            for node in registry["nodes"].values():
                node["public_key"] = node["public_key"].replace(_public_key(old), _public_key(new))
        (folder / "node.json").write_text(settings)
    for each in (*registry["nodes"].values(), *registry["tokens"].values()):
        each["expires_at"] += later.total_seconds()
    (first / "registry.json").write_text(json.dumps(registry))


def _public_key(certificate):
    key = x509.load_pem_x509_certificate(certificate.encode()).public_key()
    return key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()


def read_database(address, period):
    """Return a coordinator's entries, and its records of `period`, in the form of a release's `expected/answers.json`."""

    async def call():
        async with RoostClient(address, timeout_s=HANG_TIMEOUT_S) as client:
            entries = [each for kind in ("model", "group", "key", "tenant") for each in await client.admin.entries(kind)]
            return {
                "entries": [each for each in entries if each.origin == "api"],
                "usage": await client.records.usage(period, ["day", "key", "tenant", "model"]),
                "requests": [each async for each in client.records.requests(period)],
                "events": [each async for each in client.records.model_events(period)],
            }

    return asyncio.run(call())


def output_tokens(response):
    assert response.status_code == 200, response.text
    return response.json()["usage"]["completion_tokens"]


def assert_same(found, written):
    """Compare the fields that the release had. Later ones are no fault."""
    assert len(found) == len(written)
    for record, fields in zip(found, written, strict=True):
        for name, value in fields.items():
            has = getattr(record, name)
            assert ({each: has.get(each) for each in value} if name == "details" else has) == value, (name, fields)
