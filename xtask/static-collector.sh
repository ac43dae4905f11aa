#!/bin/sh
# The rustc wrapper of `cargo xtask dist`. It links the collector statically, because it runs on arbitrary nodes.
# `cargo rustc` could pass the flag, but builds a single package, and would compile the shared dependencies again.
if [ "${CARGO_BIN_NAME:-}" = skald-collector ]; then
    # Zig has no static glibc.
    exec "$@" -C target-feature=+crt-static -C linker=cc
fi
exec "$@"
