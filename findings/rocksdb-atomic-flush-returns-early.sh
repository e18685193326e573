#!/usr/bin/env bash
# With RocksDB 11.8.1 and `atomic_flush`, a waiting flush of two column families can report success before its rows are in
# a file. Without a write-ahead log, a process that ends at this moment loses them.
#
# This happens if one family is already being flushed, and the other one has been flushed more often. The call waits for
# the numbers of the memtables, but takes them from a hash table, and so assigns them to the wrong families. The flush
# during `rocksdb_close` waits in the same way. `rocksdb.num-immutable-mem-table` shows whether a flush is complete.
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

static char *error;
#define CHECKED(call) call; if (error) { puts(error); return 2; }

/* Arguments: a directory, and the number of earlier flushes of family a. */
int main(int count, char **arguments) {
  rocksdb_options_t *options = rocksdb_options_create();
  rocksdb_options_set_create_if_missing(options, 1);
  rocksdb_options_set_atomic_flush(options, 1);
  rocksdb_options_set_max_write_buffer_number(options, 3);
  rocksdb_writeoptions_t *no_log = rocksdb_writeoptions_create();
  rocksdb_writeoptions_disable_WAL(no_log, 1);
  rocksdb_flushoptions_t *waiting = rocksdb_flushoptions_create(), *background = rocksdb_flushoptions_create();
  rocksdb_flushoptions_set_wait(background, 0);
  CHECKED(rocksdb_t *db = rocksdb_open(options, arguments[1], &error));
  rocksdb_column_family_handle_t *families[2];
  CHECKED(families[0] = rocksdb_create_column_family(db, options, "a", &error));
  CHECKED(families[1] = rocksdb_create_column_family(db, options, "b", &error));
  for (int i = atoi(arguments[2]); i > 0; i--) {
    CHECKED(rocksdb_put_cf(db, no_log, families[0], "k", 1, "v", 1, &error));
    CHECKED(rocksdb_flush_cf(db, waiting, families[0], &error));
  }
  for (int i = 0; i < 600000; i++) {
    CHECKED(rocksdb_put_cf(db, no_log, families[i % 2], (char *)&i, sizeof i, "v", 1, &error));
  }
  CHECKED(rocksdb_flush_cf(db, background, families[1], &error));
  CHECKED(rocksdb_flush_cfs(db, waiting, families, 2, &error));
  puts(rocksdb_property_value_cf(db, families[0], "rocksdb.num-entries-imm-mem-tables"));
  for (int i = 0; i < 2; i++) rocksdb_column_family_handle_destroy(families[i]);
  rocksdb_close(db);
}
END
cc program.c -o program -Ienv/include -Lenv/lib -Wl,-rpath,"$work/env/lib" -lrocksdb

wanted='0 earlier flushes: 0 rows are only in memory
2 earlier flushes: 300000 rows are only in memory'
for flushes in 0 2; do
  echo "$flushes earlier flushes: $(./program "db-$flushes" "$flushes") rows are only in memory"
done | tee seen
[ "$(cat seen)" = "$wanted" ]
