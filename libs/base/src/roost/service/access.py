"""Deprecated alias: the readers of tokens and tenants files are in `roost.service.auth`."""

import sys

from roost.service.auth import tenants, tokens

sys.modules[f"{__name__}.tenants"] = tenants
sys.modules[f"{__name__}.tokens"] = tokens
