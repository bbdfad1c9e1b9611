"""The models folder: where each file is, how it gets there, its verification and its removal."""
