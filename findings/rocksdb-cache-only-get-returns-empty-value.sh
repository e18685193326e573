#!/usr/bin/env bash
# With RocksDB 7.8.3, a get that may use only the block cache can succeed with an empty value instead of the stored one.
#
# Such a get should fail with "Result incomplete" if it needs the disk. It does so for a missing block. But if the file
# itself is closed, because of `max_open_files`, the get reports success. RocksDB 11.8.1 fails in both cases.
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

int main(int count, char **arguments) {
  rocksdb_options_t *options = rocksdb_options_create();
  rocksdb_options_set_create_if_missing(options, 1);
  rocksdb_options_set_disable_auto_compactions(options, 1);
  rocksdb_options_set_max_open_files(options, 20);
  CHECKED(rocksdb_t *db = rocksdb_open(options, arguments[1], &error));
  for (char key = 0; key < 100; key++) {
    CHECKED(rocksdb_put(db, rocksdb_writeoptions_create(), &key, 1, "value", 5, &error));
    CHECKED(rocksdb_flush(db, rocksdb_flushoptions_create(), &error));
  }
  rocksdb_readoptions_t *cache_only = rocksdb_readoptions_create();
  rocksdb_readoptions_set_read_tier(cache_only, 1);
  for (char key = 0; key < 100; key++) {
    size_t length;
    error = NULL;
    char *value = rocksdb_get(db, cache_only, &key, 1, &length, &error);
    puts(error ? "error" : !value ? "missing" : length == 0 ? "empty" : "right");
  }
  rocksdb_close(db);
}
END

wanted='old: empty error
new: error'
for library in old/usr/lib/x86_64-linux-gnu/librocksdb.so.7.8 new/lib/librocksdb.so; do
  cc program.c -o program -Inew/include "$library" -Wl,--disable-new-dtags,-rpath,"$work/${library%/*}"
  echo "${library%%/*}: $(./program "db-${library%%/*}" | sort -u | xargs)"
done | tee seen
[ "$(cat seen)" = "$wanted" ]
