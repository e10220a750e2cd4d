# Publishes the image, the chart, the .deb and the tarball, for amd64 and arm64, when a tag such as v1.2.3 is pushed. It needs:
#   the variable REGISTRY                          HOST/PATH; the image is REGISTRY/holdfast, the chart REGISTRY/charts/holdfast
#   the secrets REGISTRY_USER, REGISTRY_PASSWORD   an account that may push there
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}

jobs:
  package:
    # Each architecture has its own runner, because packing runs the binary and copies the host's libraries.
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The packages need the C library that they were built with, or a newer one.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check the tag and the variable
        run: |
          version=$(sed -n 's/^version: //p' deploy/kubernetes/chart/Chart.yaml)
          [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "::error::the tag of this commit must be v$version"; exit 1; }
          [ -n "$REGISTRY" ] || { echo "::error::set the repository variable REGISTRY to HOST/PATH"; exit 1; }
      - name: Build the packages
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends cmake
          HOLDFAST_COMMIT=$(printf %.7s "$GITHUB_SHA") cargo xtask package --repository "$REGISTRY/holdfast"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: target/packages
          if-no-files-found: error

  publish:
    needs: package
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: built
      - name: Collect the packages, with one chart for both architectures
        run: |
          tar -xzf built/packages-X64/holdfast-*.tgz -C built
          sed -i 's/^  architecture: .*/  architecture: ""/' built/holdfast/values.yaml
          helm package built/holdfast
          rm built/packages-*/holdfast-*.tgz
          mv built/packages-*/holdfast* .
          sha256sum holdfast* >SHA256SUMS
      - name: Push the image and the chart
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          version=${GITHUB_REF_NAME#v}
          skopeo login --username "$REGISTRY_USER" --password-stdin "${REGISTRY%%/*}" <<<"$REGISTRY_PASSWORD"
          helm registry login --username "$REGISTRY_USER" --password-stdin "${REGISTRY%%/*}" <<<"$REGISTRY_PASSWORD"
          docker login --username "$REGISTRY_USER" --password-stdin "${REGISTRY%%/*}" <<<"$REGISTRY_PASSWORD"
          image=$REGISTRY/holdfast:$version
          for machine in x86_64 aarch64; do
            skopeo copy --preserve-digests "oci-archive:holdfast-$version-$machine-linux.oci.tar" "docker://$image-$machine"
          done
          docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
          helm push "holdfast-$version.tgz" "oci://$REGISTRY/charts"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --notes "See CHANGELOG.md." holdfast* SHA256SUMS
