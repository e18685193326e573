#!/usr/bin/env bash
# With RocksDB 11.8.1, taking and releasing a snapshot rewrites a file that has no deletions and no overwritten rows.
#
# A file that overlaps no older one counts as "bottommost", even in level 0. When a snapshot is released, RocksDB compacts
# such files only to reset their sequence numbers. If keys ascend and readers use snapshots, all data is therefore written
# twice. `bottommost_file_compaction_delay` postpones this.
#
# This script needs micromamba, conda-forge and a C compiler. The exit code is 1 if the behaviour has changed.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --quiet --yes --prefix "$work/env" --channel conda-forge rocksdb=11.8.1 >/dev/null

cat >program.c <<'END'
#include <rocksdb/c.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static char *error;
#define CHECKED(call) call; if (error) { puts(error); return 2; }

/* Arguments: a directory, options, and the number of snapshots. */
int main(int count, char **arguments) {
  rocksdb_options_t *options = rocksdb_options_create();
  CHECKED(rocksdb_get_options_from_string(rocksdb_options_create(), arguments[2], options, &error));
  CHECKED(rocksdb_t *db = rocksdb_open(options, arguments[1], &error));
  CHECKED(rocksdb_put(db, rocksdb_writeoptions_create(), "a", 1, "1", 1, &error));
  CHECKED(rocksdb_flush(db, rocksdb_flushoptions_create(), &error));
  CHECKED(rocksdb_put(db, rocksdb_writeoptions_create(), "b", 1, "2", 1, &error));
  for (int i = atoi(arguments[3]); i > 0; i--) rocksdb_release_snapshot(db, rocksdb_create_snapshot(db));
  sleep(2);
  rocksdb_close(db);
}
END
cc program.c -o program -Ienv/include -Lenv/lib -Wl,-rpath,"$work/env/lib" -lrocksdb

wanted='snapshots 0, delay 0: 0 compactions
snapshots 1, delay 0: 1 compactions
snapshots 1, delay 3600: 0 compactions'
for run in 0:0 1:0 1:3600; do
  ./program "db-$run" "create_if_missing=true;bottommost_file_compaction_delay=${run#*:}" "${run%:*}"
  echo "snapshots ${run%:*}, delay ${run#*:}: $(grep -c 'compaction_started.*BottommostFiles' "db-$run/LOG") compactions"
done | tee seen
[ "$(cat seen)" = "$wanted" ]
