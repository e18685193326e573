//! Tests of the command that need no cluster.

use std::process::Command;

#[test]
fn a_closed_pipe_does_not_change_the_exit_code() {
    for (arguments, code) in [(&["--list"][..], 0), (&["--check", "no-such-run"], 2)] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = Command::new(kvorum_test_support::build_dir().join("kvorum-jepsen"));
        command
            .args(arguments)
            .stderr(writer.try_clone().expect("a second handle"))
            .stdout(writer);
        assert_eq!(
            command.status().expect("the command starts").code(),
            Some(code),
            "{arguments:?}"
        );
    }
}
