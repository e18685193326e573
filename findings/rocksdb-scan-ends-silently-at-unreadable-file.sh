#!/usr/bin/env bash
# With RocksDB 7.8.3, a scan can omit rows and still report success.
#
# A scan that may use only the block cache should fail with "Result incomplete" when it needs the disk. But if the missing
# block is the first one of the next file in a level, the scan skips the rest of this level, and its status is OK. With the
# read option `ignore_range_deletions`, it fails as it should. RocksDB 11.8.1 fails in both cases. Its release notes list
# the correction under 8.7.0, for read errors of any kind.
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
#include <rocksdb/c.h>
#include <stdio.h>

static char *error;
#define CHECKED(call) call; if (error) { puts(error); return 2; }

static void scan_cache(rocksdb_t *db, int ignores_range_deletions) {
  rocksdb_readoptions_t *cache_only = rocksdb_readoptions_create();
  rocksdb_readoptions_set_read_tier(cache_only, 1);
  rocksdb_readoptions_set_ignore_range_deletions(cache_only, ignores_range_deletions);
  rocksdb_iterator_t *rows = rocksdb_create_iterator(db, cache_only);
  int count = 0;
  for (rocksdb_iter_seek_to_first(rows); rocksdb_iter_valid(rows); rocksdb_iter_next(rows)) count++;
  char *status = NULL;
  rocksdb_iter_get_error(rows, &status);
  printf("%d of 3, %s;\n", count, status ? "error" : "ok");
  rocksdb_iter_destroy(rows);
}

int main(int count, char **arguments) {
  rocksdb_options_t *options = rocksdb_options_create();
  rocksdb_options_set_create_if_missing(options, 1);
  CHECKED(rocksdb_t *db = rocksdb_open(options, arguments[1], &error));
  // Create three files in one level. Then start with an empty cache, and read only the first one.
  for (char key = 'a'; key <= 'c'; key++) {
    CHECKED(rocksdb_put(db, rocksdb_writeoptions_create(), &key, 1, "value", 5, &error));
    CHECKED(rocksdb_flush(db, rocksdb_flushoptions_create(), &error));
    rocksdb_compact_range(db, &key, 1, &key, 1);
  }
  rocksdb_close(db);
  CHECKED(db = rocksdb_open(rocksdb_options_create(), arguments[1], &error));
  size_t length;
  CHECKED(rocksdb_get(db, rocksdb_readoptions_create(), "a", 1, &length, &error));
  scan_cache(db, 0);
  scan_cache(db, 1);
  rocksdb_close(db);
}
END

wanted='old: 1 of 3, ok; 1 of 3, error;
new: 1 of 3, error; 1 of 3, error;'
for library in old/usr/lib/x86_64-linux-gnu/librocksdb.so.7.8 new/lib/librocksdb.so; do
  cc program.c -o program -Inew/include "$library" -Wl,--disable-new-dtags,-rpath,"$work/${library%/*}"
  echo "${library%%/*}: $(./program "db-${library%%/*}" | xargs)"
done | tee seen
[ "$(cat seen)" = "$wanted" ]
