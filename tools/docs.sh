#!/usr/bin/env bash
# Builds the documentation site into site/. A broken link or a page that is missing from the navigation is an error.
# Arguments are passed to `mkdocs build`.
set -eu
cd "$(dirname "$0")/.."

# The site includes two scripts, so that diagrams and search work offline. They are downloaded once. If that fails, the
# build continues, and the browser loads them from a CDN.
scripts=.venv-docs/scripts
download() {
    local package=$1 member=$2 target=$scripts/$3 archive
    [ -e "$target" ] && return
    mkdir -p "$scripts"
    if archive=$(npm pack --silent --fetch-retries=0 --pack-destination "$scripts" "$package"); then
        tar -xzOf "$scripts/$archive" "package/$member" >"$target.part"
        mv "$target.part" "$target"
        rm "$scripts/$archive"
    else
        echo "cannot download $package with npm: the site will load it from a CDN" >&2
    fi
}
download mermaid@11.9.0 dist/mermaid.min.js mermaid.js
download iframe-worker@1.0.4 shim/index.js iframe-worker.js

NO_MKDOCS_2_WARNING=1 exec .venv-docs/bin/mkdocs build --strict "$@"
