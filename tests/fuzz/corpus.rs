//! Runs the seeds of the fuzzer, and the inputs with which it has found a bug.
//!
//! Each file in `corpus/` has one input per line, in hexadecimal. Lines that begin with `#` are comments. Keep JSON
//! paths with quoted names out of these files: kvorum rejects some of them before its library sees them.

#[test]
fn no_input_of_the_corpus_makes_a_decoder_panic() {
    for (name, decode) in kvorum_fuzz::TARGETS {
        let path = format!("corpus/{name}.hex");
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
        let results: Vec<bool> = text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| decode(&hex::decode(line).expect("hexadecimal")))
            .collect();
        // After a change of a format, the corpus could consist only of inputs that are rejected at once.
        assert!(
            results.contains(&true) && results.contains(&false),
            "{name} needs valid and invalid inputs"
        );
    }
}
