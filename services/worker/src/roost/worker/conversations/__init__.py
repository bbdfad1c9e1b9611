"""Keep conversations' KV caches across unloads and slot reuse: choose slots, save and restore them, and copy them between workers."""
