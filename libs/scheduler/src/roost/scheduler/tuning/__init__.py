"""What can be tuned in placement: its constants (`values.py`) and its named rules (`rules.py`)."""
