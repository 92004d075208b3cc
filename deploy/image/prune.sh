#!/usr/bin/env bash
# Remove the parts of the installed dependencies that the advisor never loads. Usage: prune.sh SITE_PACKAGES
# warm_up.py runs later in the build, and fails if something that is needed is missing.
set -euo pipefail
cd "$1"

# Test suites, and files for type checkers and for building extensions.
find . -type d \( -name tests -o -name __pycache__ \) -prune -exec rm -rf {} +
find . -type f \( -name '*.pyi' -o -name '*.pyx' -o -name '*.pxd' -o -name '*.pxi' -o -name '*.a' \) -delete
rm -rf pyarrow/include pyarrow/src

# Arrow's RPC framework and cloud file systems. Only Spark reads from object stores, and the image has no Spark.
rm -f pyarrow/*flight* pyarrow/libarrow_{s3,gcs,azure}.so* pyarrow/_{s3fs,gcsfs,azurefs}.*

# The advisor uses the Kubernetes client for configuration and transport, but not its generated classes.
rm -rf kubernetes/aio
find kubernetes/client/api kubernetes/client/models -name '*.py' ! -name __init__.py -delete

# Symbol tables. Libraries in *.libs were rewritten by auditwheel, and strip can corrupt those.
find pyarrow llvmlite cryptography -type f -name '*.so*' -size +2M -exec strip --strip-unneeded {} +
