#!/usr/bin/env bash
# Remove the parts of the installed dependencies that the advisor never loads. Usage: prune.sh SITE_PACKAGES
# warm_up.py runs later in the build, and fails if something that is needed is missing.
set -euo pipefail
cd "$1"

# Test suites, and files for type checkers and for building extensions.
find . -type d \( -name tests -o -name __pycache__ \) -prune -exec rm -rf {} +
find . -type f \( -name '*.pyi' -o -name '*.pyx' -o -name '*.pxd' -o -name '*.pxi' -o -name '*.a' \) -delete
rm -rf pyarrow/include pyarrow/src

# Arrow's RPC framework and its cloud file systems other than S3.
rm -f pyarrow/*flight* pyarrow/libarrow_{gcs,azure}.so* pyarrow/_{gcsfs,azurefs}.*

# The advisor uses the Kubernetes client for configuration and transport, but not its generated classes.
rm -rf kubernetes/aio
find kubernetes/client/api kubernetes/client/models -name '*.py' ! -name __init__.py -delete

# Only litestar's generator of examples needs Faker, and only the removed kubernetes.aio needs aiohttp.
rm -rf faker aiohttp

# Other solvers than CP-SAT, and SciPy's readers of foreign file formats.
rm -rf ortools/{constraint_solver,graph,linear_solver,math_opt,pdlp,set_cover} scipy/io

# Symbol tables. NumPy's and SciPy's OpenBLAS are left alone, because strip corrupts them.
find pyarrow llvmlite cryptography ortools scipy sklearn pandas -type f -name '*.so*' -size +1M \
  -exec strip --strip-unneeded {} +

# The largest packages keep their bytecode instead of their source. Tracebacks still show files and line numbers.
for package in numpy pandas scipy sklearn; do
  python -X no_debug_ranges -m compileall -q -b "$PWD/$package"
  find "$package" -name '*.py' -delete
done
