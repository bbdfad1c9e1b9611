#!/usr/bin/env bash
# build_images.sh VERSION: build the image of every service with Docker Buildx, for each platform in PLATFORMS.
# Images are pushed if REGISTRY is set, such as registry.example.com/team. Otherwise they are written to dist/ as OCI archives.
# The coordinator, gateway and gossip images are compiled, unless COMPILED says otherwise for all images.
# Compiling for another CPU under emulation is very slow: set COMPILED=false, or give Buildx a native builder for each platform.
set -euo pipefail
cd "$(dirname "$0")/.."
version=${1:?usage: build_images.sh VERSION}
if ! docker buildx version >/dev/null 2>&1; then
  echo "no images were built: Docker Buildx is not installed" >&2
  [ -z "${REGISTRY:-}" ] # a push that did not happen is a failure
  exit
fi
[ -n "${REGISTRY:-}" ] || mkdir -p dist
for service in coordinator gateway gossip worker client; do
  extras='' output="type=oci,dest=dist/roost-$service-$version.oci.tar"
  case $service in worker) extras=cli,llamacpp ;; coordinator | gateway) extras=cli ;; esac # as in docker-compose.yml
  case $service in coordinator | gateway | gossip) compiled=true ;; *) compiled=false ;; esac
  [ -z "${REGISTRY:-}" ] || output=type=registry
  docker buildx build --platform "${PLATFORMS:-linux/amd64,linux/arm64}" --output "$output" \
    --tag "${REGISTRY:+${REGISTRY%/}/}roost-$service:$version" \
    --build-arg "SERVICE=$service" --build-arg "EXTRAS=$extras" --build-arg "COMPILED=${COMPILED:-$compiled}" \
    --build-arg "REVISION=$(git rev-parse HEAD)" .
done
