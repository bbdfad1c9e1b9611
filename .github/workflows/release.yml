# For a tag vVERSION: run the checks, then publish the sdist and the wheels as a GitHub release, and the images to the owner's registry.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/checks.yml

  compose:
    uses: ./.github/workflows/compose.yml

  plain:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - name: Check that the tag is the package's version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
      - run: python3 scripts/check_release.py
      - run: pipx run --python python3 build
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
    needs: [plain, checks, compose]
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

  gpu-images:
    needs: [plain, checks, compose]
    strategy:
      matrix:
        image: [cuda, vllm]
    runs-on: ubuntu-24.04
    permissions: {contents: read, packages: write}
    steps:
      - name: Free the disk space that vLLM's image needs
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /opt/hostedtoolcache
      - uses: actions/checkout@v5
      - uses: docker/setup-buildx-action@v4
      - uses: docker/login-action@v4
        with: {registry: ghcr.io, username: "${{ github.actor }}", password: "${{ github.token }}"}
      - run: REGISTRY="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" PLATFORMS=linux/amd64 scripts/build_images.sh "${GITHUB_REF_NAME#v}"
        env: {IMAGES: "${{ matrix.image }}"}

  publish:
    needs: [compiled, images, gpu-images]
    runs-on: ubuntu-24.04
    permissions: {contents: write, packages: write}
    steps:
      - uses: docker/login-action@v4
        with: {registry: ghcr.io, username: "${{ github.actor }}", password: "${{ github.token }}"}
      - name: Join the architectures under one tag
        run: |
          for service in coordinator gateway gossip worker client join; do
            image="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/roost-$service:${GITHUB_REF_NAME#v}"
            docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          done
      - uses: actions/download-artifact@v7
        with: {path: dist, merge-multiple: true}
      - run: |
          notes="See CHANGELOG.md. For Compose to use this release's images, put ROOST_REGISTRY=ghcr.io/${GITHUB_REPOSITORY_OWNER,,} in .env."
          gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --notes "$notes"
        env: {GH_TOKEN: "${{ github.token }}"}
