"""Keep owners apart on a llama.cpp server that assigns its slots itself. It has no salt, and reuses whatever any slot holds. No IO."""


class UnmanagedCache:
    """Allows reuse for as long as the server's cache can hold only one owner's prompts.

    `is_new`: this worker has just started the server. Any other server may hold prompts from before, or from other workers. So only
    callers without a credential reuse those, and only in a cluster that has never had keys.
    """

    def __init__(self, *, is_new: bool) -> None:
        self._is_new = is_new
        self._sole_owner = None if is_new else ""
        self._is_mixed = False

    def admit(self, owner: str, *, cluster_has_had_keys: bool) -> bool:
        """Record a request, and return whether it may reuse cached tokens."""
        if self._sole_owner is None:
            self._sole_owner = owner
        if owner != self._sole_owner or (cluster_has_had_keys and not self._is_new):
            self._is_mixed = True
        return not self._is_mixed
