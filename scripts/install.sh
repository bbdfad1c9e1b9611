#!/usr/bin/env bash
# install.sh ENVIRONMENT ARGUMENT...: run `pip install ARGUMENT...` in a virtual environment, using uv because it is 10 times faster.
# Falls back to pip if uv fails, for example behind a mirror that only pip is configured for. pip also gives clearer errors.
# Both tools come from the checkout's .venv if it exists, so the target environment needs neither.
set -euo pipefail
python=$1/bin/python
own=$(dirname "$0")/../.venv/bin
[ -x "$own/python" ] || own=$1/bin
shift
[ -x "$own/uv" ] && "$own/uv" pip install --quiet --python "$python" "$@" 2>/dev/null && exit
exec "$own/python" -m pip --python "$python" install --quiet --disable-pip-version-check "$@"
