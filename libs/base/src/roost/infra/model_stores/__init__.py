"""Read the model folders of other programs, without changing them."""
