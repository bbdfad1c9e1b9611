#!/usr/bin/env bash
# Generate roost.v1 and roost.api.v1 from proto/ into the given folder (libs/base/src). Called by `make proto` and check_proto.sh.
set -euo pipefail
cd "$(dirname "$0")/.."
out=$1
mkdir -p "$out"/roost/{v1,api/v1}
rm -f "$out"/roost/{v1,api/v1}/*_pb2*.{py,pyi}
mapfile -t files < <(find proto -name '*.proto' | LC_ALL=C sort)
python -m grpc_tools.protoc -Iproto --python_out="$out" --grpc_python_out="$out" \
  --mypy_out=quiet:"$out" --mypy_grpc_out=quiet:"$out" "${files[@]}"
# Files without a service need no gRPC module.
for file in "${files[@]}"; do
  grep -q '^service ' "$file" && continue
  stem=$out/${file#proto/}
  stem=${stem%.proto}
  rm -f "${stem}_pb2_grpc.py" "${stem}_pb2_grpc.pyi"
done
