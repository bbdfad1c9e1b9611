"""The coordinator's list of fallback schedulers."""

from roost.scheduler_driver.sidecars import Sidecars


def test_a_removed_machines_sidecar_is_listed_only_after_it_has_joined_again():
    revoked_at = {"sold": 0, "kept": 0}
    sidecars = Sidecars(revoked_at.__getitem__)
    for name in revoked_at:
        sidecars.register(name, f"{name}:7846")
    version = sidecars.version

    revoked_at["sold"] = 1_800_000_000
    assert sidecars.addresses() == sidecars.peer_addresses() == ("kept:7846",)
    assert sidecars.version > version

    sidecars.register("sold", "sold:7846")
    assert sidecars.addresses() == ("kept:7846", "sold:7846")
