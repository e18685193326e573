#!/usr/bin/env bash
# With RocksDB 7.8.3, a read that may use only the block cache still reads the partitions of an index from the file.
#
# The read tier `kBlockCacheTier` promises that a read does no I/O, and fails with "Result incomplete" instead. With a
# partitioned index (`kTwoLevelIndexSearch`), gets and seeks first read the missing partition, and fail only at the block
# with the row. So a disk that hangs blocks them. RocksDB 11.8.1 reads nothing.
#
# This script needs Debian 12 on x86-64, micromamba, conda-forge and a C compiler. The exit code is 1 if the behaviour has
# changed.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --quiet --yes --prefix "$work/new" --channel conda-forge rocksdb=11.8.1 >/dev/null
apt-get download -qq librocksdb7.8=7.8.3-2 libgflags2.2 libsnappy1v5
for package in ./*.deb; do dpkg-deb --extract "$package" old; done

cat >program.c <<'END'
#define _GNU_SOURCE
#include <rocksdb/c.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static char *error;
#define CHECKED(call) call; if (error) { puts(error); return 2; }

/* Replaces the C library's function, with which RocksDB reads its table files. */
static _Thread_local int reads;
ssize_t pread(int file, void *buffer, size_t count, off_t offset) {
  reads++;
  return syscall(SYS_pread64, file, buffer, count, offset);
}
ssize_t pread64(int file, void *buffer, size_t count, off_t offset) { return pread(file, buffer, count, offset); }

static void empty(rocksdb_cache_t *cache) {
  rocksdb_cache_set_capacity(cache, 0);
  rocksdb_cache_set_capacity(cache, 1 << 26);
  reads = 0;
  error = NULL;
}

static void report(const char *operation) {
  printf(" %s %s after %d reads;", operation, error && strstr(error, "incomplete") ? "incomplete" : "done", reads);
}

/* Arguments: a directory, and "whole" or "partitioned". */
int main(int count, char **arguments) {
  rocksdb_cache_t *cache = rocksdb_cache_create_lru(1 << 26);
  rocksdb_block_based_table_options_t *table = rocksdb_block_based_options_create();
  rocksdb_block_based_options_set_block_cache(table, cache);
  rocksdb_block_based_options_set_cache_index_and_filter_blocks(table, 1);
  if (strcmp(arguments[2], "partitioned") == 0) {
    rocksdb_block_based_options_set_index_type(table, rocksdb_block_based_table_index_type_two_level_index_search);
  }
  rocksdb_options_t *options = rocksdb_options_create();
  rocksdb_options_set_create_if_missing(options, 1);
  rocksdb_options_set_block_based_table_factory(options, table);
  CHECKED(rocksdb_t *db = rocksdb_open(options, arguments[1], &error));
  CHECKED(rocksdb_put(db, rocksdb_writeoptions_create(), "key", 3, "value", 5, &error));
  CHECKED(rocksdb_flush(db, rocksdb_flushoptions_create(), &error));

  rocksdb_readoptions_t *cache_only = rocksdb_readoptions_create();
  rocksdb_readoptions_set_read_tier(cache_only, 1);
  size_t length;
  empty(cache);
  rocksdb_get(db, cache_only, "key", 3, &length, &error);
  report("get");

  empty(cache);
  rocksdb_iterator_t *rows = rocksdb_create_iterator(db, cache_only);
  rocksdb_iter_seek(rows, "key", 3);
  rocksdb_iter_get_error(rows, &error);
  report("seek");
  rocksdb_iter_destroy(rows);
  rocksdb_close(db);
}
END

wanted='old, whole: get incomplete after 0 reads; seek incomplete after 0 reads;
old, partitioned: get incomplete after 1 reads; seek incomplete after 1 reads;
new, whole: get incomplete after 0 reads; seek incomplete after 0 reads;
new, partitioned: get incomplete after 0 reads; seek incomplete after 0 reads;'
for library in old/usr/lib/x86_64-linux-gnu/librocksdb.so.7.8 new/lib/librocksdb.so; do
  version=${library%%/*}
  cc program.c -o program -Inew/include "$library" -Wl,--disable-new-dtags,-rpath,"$work/${library%/*}"
  for index in whole partitioned; do
    echo "$version, $index:$(./program "db-$version-$index" "$index")"
  done
done | tee seen
[ "$(cat seen)" = "$wanted" ]
