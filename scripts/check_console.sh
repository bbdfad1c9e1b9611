#!/bin/sh
# Lint and type-check the console's JavaScript. The argument is a folder for the tools, which npm installs at the first run.
set -eu
biome=2.6.13
typescript=7.1.2
tools="$1/biome-$biome-typescript-$typescript"
static=libs/base/src/roost/console/static

if [ ! -x "$tools/node_modules/.bin/tsc" ]; then
  command -v npm >/dev/null || { echo "checking the console needs npm; install Node.js 26" >&2; exit 1; }
  npm install --prefix "$tools" --no-audit --no-fund --loglevel error "@biomejs/biome@$biome" "typescript@$typescript" >/dev/null
fi
"$tools/node_modules/.bin/biome" lint --error-on-warnings --reporter=github "$static"/*.js
"$tools/node_modules/.bin/tsc" --allowJs --checkJs --strict false --noEmit --target es2023 --module es2022 --lib es2023,dom,dom.iterable "$static"/*.js
