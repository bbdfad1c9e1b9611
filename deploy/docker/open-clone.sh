#!/bin/sh
# Makes a clone's settings readable by the containers' users, after a clone with a strict umask. It runs as root, with the clone at /clone.
# It changes a clone only if other users cannot enter it, so nobody on the host gains a right.
cd /clone || exit 0
if [ -n "$(find . -maxdepth 0 ! -perm -o=x)" ]; then
  chmod -R o+rX deploy examples
  chmod o+rX my-models
fi
exit 0 # ready.sh reports what is still unreadable
