"""Remove joined machines, and keep them removed when the first machine's state folder is restored from a backup."""

import base64
import secrets
import time

from roost.cli.certificates import AUTHORITY, SECRET_MODE, CertificateSubject, read_revocations, revoke, revoke_again
from roost.cli.enrolment.state import AUTHORITY_FILE, GOSSIP_KEYS_FILE, StateFolder
from roost.cli.runner import print_stderr
from roost.infra.auth.revocations import Cutoffs, revocations_file
from roost.infra.auth.roles import Role
from roost.infra.catalogue_file import truncate_names
from roost.infra.files import replace_file


def remove_machine(folder: StateFolder, name: str) -> list[str]:
    """Remove a joined machine, revoke its credentials, and return the IDs of the join tokens that this revokes. Raises InvalidField.

    This machine's services follow the changed files. The other machines fetch them: see `joined_machine.follow_revocations`.
    """
    with folder.registry() as registry:
        token_ids = registry.remove(name, time.time())
        folder.audit("node_removed", node=name, revoked_token_ids=token_ids)
        revoke(folder.path, [CertificateSubject(role, name) for role in (Role.WORKER, Role.SIDECAR)])
        if (folder.path / GOSSIP_KEYS_FILE).exists():  # all members share the key
            write_new_gossip_key(folder)
    return token_ids


def check_for_restore(folder: StateFolder) -> None:
    """At a start, undo what a backup has brought back. Raises InvalidField or OSError.

    A copy of the folder cannot know which join tokens were revoked since, so it accepts none of them.
    """
    _remove_revoked_machines(folder)
    ctime_ns = (folder.path / f"{AUTHORITY}.key").stat().st_ctime_ns  # Roost never changes this file, and no copy can keep that time
    with folder.registry() as registry:
        if registry.key_ctime_ns not in (0, ctime_ns):
            for token in registry.tokens.values():
                token.is_revoked = True
            folder.audit("state_folder_restored", revoked_token_ids=sorted(registry.tokens))
            print_stderr("roost: this state folder was restored or copied, so its join tokens are revoked; see `roost join-token create`")
            if registry.nodes:
                names = ", ".join(truncate_names(sorted(registry.nodes)))
                print_stderr(f"roost: if you removed one of these machines after the backup, run `roost nodes remove` again: {names}")
        registry.key_ctime_ns = ctime_ns


def _remove_revoked_machines(folder: StateFolder) -> None:
    """Remove again the machines that an older copy of the registry has brought back. Raises InvalidField or OSError."""
    cutoffs = read_revocations(revocations_file(folder.path / AUTHORITY_FILE))
    with folder.registry() as registry:
        nodes = registry.nodes
    for name, node in nodes.items():
        if cutoffs.get(CertificateSubject(Role.WORKER, name).identity, 0) > node.cutoff:
            remove_machine(folder, name)


def recover_revocations(folder: StateFolder, lost: Cutoffs) -> None:
    """Apply the revocations that a restore has lost. Raises InvalidField or OSError."""
    revoke_again(folder.path, lost)
    folder.audit("revocations_recovered", holders=sorted(lost))
    _remove_revoked_machines(folder)
    sidecars = [name for role, _, name in (holder.partition("/") for holder in lost) if role == Role.SIDECAR.value]
    if sidecars and (folder.path / GOSSIP_KEYS_FILE).exists():  # one that joined after the backup has the restored key too
        write_new_gossip_key(folder)
        revoke(folder.path, [CertificateSubject(Role.SIDECAR, name) for name in sidecars])  # members fetch the key when the list changes


def write_new_gossip_key(folder: StateFolder) -> None:
    """Replace the key that all sidecars share."""
    replace_file(folder.path / GOSSIP_KEYS_FILE, f"{base64.b64encode(secrets.token_bytes(32)).decode()}\n", SECRET_MODE)
