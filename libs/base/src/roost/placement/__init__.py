"""The pure scheduling core, shared by the coordinator and every sidecar. Start with `decider`."""
