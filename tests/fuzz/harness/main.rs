//! Passes the fuzzer's input to the decoder that `KVORUM_FUZZ_TARGET` names. One program serves all decoders, so it is
//! linked only once.

#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<kvorum_fuzz::FuzzTarget> = LazyLock::new(|| {
    let wanted = std::env::var("KVORUM_FUZZ_TARGET").expect("KVORUM_FUZZ_TARGET is set");
    kvorum_fuzz::TARGETS.into_iter().find(|(name, _)| *name == wanted).expect("a known target").1
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    TARGET(data);
});
