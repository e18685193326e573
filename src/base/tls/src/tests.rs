//! Tests of loading and reloading certificates. `tests/cluster/security` tests connections.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::{Acceptor, Authority, TlsFiles};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn new_ca() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    Authority::create(SystemTime::now() + DAY)
        .unwrap()
        .write(dir.path(), "ca", false)
        .unwrap();
    dir
}

fn issue(ca: &Path, to: &Path, file: &str, expires: SystemTime) {
    let issued = Authority::open(ca)
        .unwrap()
        .issue("node", &["localhost".to_owned()], expires)
        .unwrap();
    issued.write(to, file, true).unwrap();
}

#[test]
fn a_node_rejects_its_own_certificate_if_others_would() {
    let ours = new_ca();
    let theirs = new_ca();
    issue(ours.path(), ours.path(), "expired", SystemTime::now() - DAY);
    issue(
        theirs.path(),
        ours.path(),
        "foreign",
        SystemTime::now() + DAY,
    );
    for (name, reason) in [
        ("expired", "expired"),
        ("foreign", "UnknownIssuer"),
        ("missing", "can't read"),
    ] {
        let error = Acceptor::new(
            TlsFiles::in_directory(ours.path(), name),
            crate::NodeNames::default(),
        )
        .err()
        .expect(name);
        assert!(
            error.message.contains(reason) && error.message.contains(&format!("{name}.crt")),
            "{error}"
        );
    }
}

#[test]
fn the_old_certificate_is_used_until_both_files_are_replaced() {
    let ca = new_ca();
    let dir = ca.path();
    issue(dir, dir, "node", SystemTime::now() + DAY);
    issue(dir, dir, "next", SystemTime::now() + 2 * DAY);
    let acceptor = Acceptor::new(
        TlsFiles::in_directory(dir, "node"),
        crate::NodeNames::default(),
    )
    .unwrap();
    let old = acceptor.certificate();
    assert_eq!((old.name.as_str(), acceptor.reload()), ("node", Ok(false)));

    std::fs::rename(dir.join("next.crt"), dir.join("node.crt")).unwrap();
    assert!(
        acceptor
            .reload()
            .unwrap_err()
            .message
            .contains("belongs to another certificate")
    );
    assert_eq!(acceptor.certificate(), old);

    std::fs::rename(dir.join("next.key"), dir.join("node.key")).unwrap();
    assert_eq!(acceptor.reload(), Ok(true));
    assert!(acceptor.certificate().expires > old.expires);
}

#[test]
fn the_certificate_must_match_the_advertised_address() {
    let ca = new_ca();
    issue(ca.path(), ca.path(), "node", SystemTime::now() + DAY);
    let check_address = |addr: &str| {
        let names = crate::NodeNames {
            addr: Some(addr.into()),
            ..Default::default()
        };
        Acceptor::new(TlsFiles::in_directory(ca.path(), "node"), names).map(drop)
    };
    assert_eq!(check_address("localhost:7400"), Ok(()));
    assert!(
        check_address("[::1]:7400")
            .unwrap_err()
            .message
            .contains("create-node ::1")
    );
}

#[test]
fn keys_are_private_and_not_replaced_by_accident() {
    let ca = new_ca();
    let key = ca.path().join("ca.key");
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let before = std::fs::read(&key).unwrap();
    Authority::create(SystemTime::now() + DAY)
        .unwrap()
        .write(ca.path(), "ca", false)
        .unwrap_err();
    assert_eq!(std::fs::read(&key).unwrap(), before);
}
