#!/usr/bin/env bash
# Lint the proto files, check them for breaking changes, and verify that the generated code is up to date.
set -euo pipefail
cd "$(dirname "$0")/.."
buf lint
buf format --diff --exit-code
# The baseline is the last tag, or else the previous commit.
if base=$(git describe --tags --abbrev=0 2>/dev/null) || base=$(git rev-parse --verify --quiet 'HEAD~1'); then
  if git cat-file -e "$base:buf.yaml" 2>/dev/null; then
    promised=$(mktemp -d)
    trap 'rm -rf "$promised" "${fresh:-}"' EXIT
    git archive "$base" buf.yaml proto | tar -x -C "$promised"
    buf breaking --against "$promised"
  fi
fi
fresh=$(mktemp -d)
trap 'rm -rf "${promised:-}" "$fresh"' EXIT
scripts/generate_proto.sh "$fresh"
for package in roost/v1 roost/api/v1; do
  if ! diff -r --exclude={__pycache__,__init__.py,py.typed} "$fresh/$package" "libs/base/src/$package"; then
    echo "libs/base/src/$package is out of date with proto/: run make proto and commit the result" >&2
    exit 1
  fi
done
echo "proto: lint, format, breaking and generated code are OK"
