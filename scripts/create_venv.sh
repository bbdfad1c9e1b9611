#!/usr/bin/env bash
# create_venv.sh PYTHON FOLDER: make FOLDER a virtual environment with at least the Python of .python-version, unless it is one.
# If PYTHON is older, it installs uv, which finds or downloads that Python.
set -euo pipefail
python=$1 folder=$2 root=$(dirname "$0")/..
wanted=$(cat "$root/.python-version")

is_recent() { "$1" -c "import sys; sys.exit(sys.version_info < (${wanted/./, }))" 2>/dev/null; }
fail() { echo "$*" >&2; exit 1; }
create() { "$python" -m venv --clear "$1" || fail "$python cannot create a virtual environment; on Debian and Ubuntu: apt install python3-venv"; }

if is_recent "$folder/bin/python"; then exit; fi
[ ! -L "$folder" ] || fail "$folder links to an environment without Python $wanted; remove the link"
if is_recent "$python"; then
  create "$folder"
  exit
fi
echo "Roost needs Python $wanted, and $python is $("$python" --version), so uv gets that"
tools=$(mktemp -d)
trap 'rm -rf "$tools"' EXIT
create "$tools"
{
  "$tools/bin/pip" install --quiet --disable-pip-version-check --constraint "$root/constraints.txt" uv &&
    "$tools/bin/uv" run --quiet --no-project --python "$wanted" python -m venv --clear "$folder"
} || fail "Python $wanted could not be installed. Install it yourself, and select it with: make PYTHON=/path/to/python$wanted"
