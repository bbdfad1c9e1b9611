"""NVIDIA's process checkpoints, which move a process's GPU memory to RAM and back."""
