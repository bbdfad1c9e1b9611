"""Sign a pod's certificates with the Helm chart's CA. This runs in an init container, the only one that mounts the CA's key.

Helm can put neither a role nor a pod's name and address into a certificate. Each role gets a folder with the file names of cert-manager.
"""

import argparse
import datetime as dt
import sys
from collections.abc import Sequence
from pathlib import Path

from roost.cli.certificates import SECRET_MODE, CertificateAuthority, CertificateSubject, certificate_pem, key_pem, load_authority, new_key
from roost.cluster.errors import InvalidField
from roost.infra.auth.roles import Role
from roost.infra.files import SHARED, write_file


def write_certificate(folder: Path, authority: CertificateAuthority, trust_domain: str, holder: CertificateSubject) -> None:
    """Write tls.key, tls.crt and ca.crt. Nothing renews the certificate, so it lasts as long as the CA. Raises InvalidField or OSError."""
    now = dt.datetime.now(dt.UTC)
    expires_at = authority.certificate.not_valid_after_utc
    if expires_at <= now:
        raise InvalidField("authority", f"the CA expired on {expires_at:%Y-%m-%d}; replace the Secret, and restart every pod")
    key = new_key()
    certificate = authority.issue(trust_domain, holder, key.public_key(), expires_at - now, now)
    write_file(folder / "tls.key", key_pem(key), SECRET_MODE)
    write_file(folder / "tls.crt", certificate_pem(certificate), SHARED)
    write_file(folder / "ca.crt", certificate_pem(authority.certificate), SHARED)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m roost.cli.pod_certificates", description=__doc__)
    parser.add_argument("--authority", type=Path, required=True, help="folder with authority.pem and authority.key")
    parser.add_argument("--into", type=Path, required=True, help="folder with a subfolder for each role")
    parser.add_argument("--trust-domain", required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--hosts", required=True, help="comma-separated DNS names and IP addresses")
    parser.add_argument("roles", type=Role, nargs="+")
    given = parser.parse_args(arguments)
    try:
        authority = load_authority(given.authority)
        for role in given.roles:
            holder = CertificateSubject(role, given.name, tuple(given.hosts.split(",")))
            write_certificate(given.into / role.value, authority, given.trust_domain, holder)
    except (InvalidField, OSError) as error:
        sys.exit(f"cannot sign this pod's certificates: {error}")


if __name__ == "__main__":
    main()
