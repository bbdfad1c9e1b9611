# For a tag vVERSION: publish the sdist and the wheels as a GitHub release, and multi-arch images to the owner's container registry.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  plain:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - name: Check that the tag is the package's version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
      - run: pipx run build
      - uses: actions/upload-artifact@v6
        with: {name: plain, path: dist}

  compiled:
    needs: plain
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
      - run: pipx run cibuildwheel==4.4.0 --output-dir dist # configured in pyproject.toml
      - uses: actions/upload-artifact@v6
        with: {name: "compiled-${{ matrix.runner }}", path: dist}

  # Each architecture builds on its own CPU, because compiling under emulation is very slow.
  images:
    needs: plain
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, arch: amd64}
          - {runner: ubuntu-24.04-arm, arch: arm64}
    runs-on: ${{ matrix.runner }}
    permissions: {contents: read, packages: write}
    steps:
      - uses: actions/checkout@v5
      - uses: docker/setup-buildx-action@v4
      - uses: docker/login-action@v4
        with: {registry: ghcr.io, username: "${{ github.actor }}", password: "${{ github.token }}"}
      - run: REGISTRY="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" PLATFORMS="linux/$ARCH" scripts/build_images.sh "${GITHUB_REF_NAME#v}-$ARCH"
        env: {ARCH: "${{ matrix.arch }}"}

  publish:
    needs: [compiled, images]
    runs-on: ubuntu-24.04
    permissions: {contents: write, packages: write}
    steps:
      - uses: docker/login-action@v4
        with: {registry: ghcr.io, username: "${{ github.actor }}", password: "${{ github.token }}"}
      - name: Join the architectures under one tag
        run: |
          for service in coordinator gateway gossip worker client; do
            image="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/roost-$service:${GITHUB_REF_NAME#v}"
            docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          done
      - uses: actions/download-artifact@v7
        with: {path: dist, merge-multiple: true}
      - run: gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --notes "See CHANGELOG.md."
        env: {GH_TOKEN: "${{ github.token }}"}
