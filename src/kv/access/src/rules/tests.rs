//! Tests changes of users and roles, and merges with those of backups.

use super::*;
use crate::{AccessLevel, GrantScope, KeyFingerprint, TokenId};

fn keys(level: AccessLevel, prefix: &[u8]) -> Grant {
    Grant {
        level,
        scope: GrantScope::Keys,
        target: prefix.to_vec().into(),
    }
}

fn with_ada() -> AccessRules {
    let ada = UserRecord {
        roles: ["shop".to_owned()].into(),
        ..UserRecord::default()
    };
    let changes = [
        ("shop", AccessChange::CreateRole),
        (
            "shop",
            AccessChange::Grant(keys(AccessLevel::Write, b"order/")),
        ),
        ("ada", AccessChange::CreateUser(ada)),
    ];
    let numbered = (1..).zip(changes);
    numbered.fold(AccessRules::default(), |rules, (id, (name, change))| {
        rules.apply(id, name, change).unwrap()
    })
}

fn may_write(rules: &AccessRules) -> bool {
    rules
        .permissions(&rules.users["ada"])
        .allows_key(AccessLevel::Write, b"order/1")
}

#[test]
fn a_new_role_with_the_name_of_a_dropped_one_does_not_get_its_users() {
    let rules = with_ada();
    assert!(may_write(&rules));
    let rules = rules.apply(4, "shop", AccessChange::DropRole).unwrap();
    let rules = rules.apply(5, "shop", AccessChange::CreateRole).unwrap();
    assert!(!may_write(
        &rules
            .apply(
                6,
                "shop",
                AccessChange::Grant(keys(AccessLevel::Write, b""))
            )
            .unwrap()
    ));
}

#[test]
fn a_grant_replaces_the_level_but_a_late_retry_does_not() {
    let rules = with_ada()
        .apply(
            4,
            "shop",
            AccessChange::Grant(keys(AccessLevel::Read, b"order/")),
        )
        .unwrap();
    assert!(!may_write(&rules));
    let retry = AccessChange::Grant(keys(AccessLevel::Write, b"order/"));
    assert!(!may_write(&rules.apply(2, "shop", retry).unwrap()));
}

#[test]
fn impossible_changes_are_rejected() {
    let create = || AccessChange::CreateUser(UserRecord::default());
    for (name, change, reason) in [
        ("root", create(), "built in"),
        ("node", create(), "reserved"),
        ("ada l", create(), "not a valid user name"),
        ("ada", create(), "already exists"),
        (
            "shop",
            AccessChange::CreateUserWithRole(UserRecord::default(), Vec::new()),
            "already exists",
        ),
        ("bob", AccessChange::DropUser, "no user"),
        ("ada", AccessChange::AddRole("bank".into()), "no role"),
        (
            "ada",
            AccessChange::RemoveRole("bank".into()),
            "does not have",
        ),
        (
            "shop",
            AccessChange::Revoke(keys(AccessLevel::Read, b"order")),
            "no grant",
        ),
        (
            "shop",
            AccessChange::Grant(keys(AccessLevel::Read, &[0; MAX_RULES_BYTES])),
            "limit",
        ),
    ] {
        let error = with_ada().apply(9, name, change).expect_err(reason);
        assert!(error.message.contains(reason), "{error}");
    }
}

const CERTIFICATE: KeyFingerprint = KeyFingerprint([7; 32]);
const SPARE_KEY: TokenKey = TokenKey([1; 32]);

/// Applies a change, and passes the result through its stored format.
fn changed(rules: AccessRules, name: &str, change: AccessChange) -> AccessRules {
    let id = rules.recent_changes.front().map_or(1, |id| id + 1);
    let rules = rules.apply(id, name, change).unwrap();
    codec::decode(&codec::encode(&rules), "the rules").unwrap()
}

fn created(rules: AccessRules, name: &str) -> AccessRules {
    changed(rules, name, AccessChange::CreateUser(UserRecord::default()))
}

fn without_ada() -> AccessRules {
    changed(with_ada(), "ada", AccessChange::RetireUser)
}

fn accepts_certificate(rules: &AccessRules, user: &str) -> bool {
    rules.identity(user).certificates.includes(&CERTIFICATE)
}

#[test]
fn each_user_with_a_used_name_has_its_own_account_and_accepts_only_listed_certificates() {
    let mut rules = created(with_ada(), "bob");
    let mut accounts = BTreeSet::from([rules.identity("ada").account("ada")]);
    for drop in [AccessChange::RetireUser, AccessChange::DropUser] {
        assert!(accepts_certificate(&rules, "ada"));
        rules = created(changed(rules, "ada", drop), "ada");
        assert!(!accepts_certificate(&rules, "ada") && accepts_certificate(&rules, "bob"));
        let listed = AcceptedCertificates::WithKeys([CERTIFICATE].into());
        rules = changed(rules, "ada", AccessChange::SetCertificates(listed));
        assert!(accounts.insert(rules.identity("ada").account("ada")));
    }
}

#[test]
fn the_changes_of_cluster_version_2_keep_its_format() {
    let rules = created(changed(with_ada(), "ada", AccessChange::DropUser), "ada");
    assert!(rules.to_previous().is_some());
}

#[test]
fn a_restore_revives_no_dropped_user_and_no_refused_certificate() {
    let (rules, collisions) = without_ada().merge(with_ada()).unwrap();
    assert!(rules.users.is_empty() && collisions.kept_users == ["ada"]);

    let (rules, _) = AccessRules::default().merge(without_ada()).unwrap();
    assert!(!accepts_certificate(&created(rules, "ada"), "ada"));

    let with_successor = created(without_ada(), "ada");
    let (rules, _) = AccessRules::default()
        .merge(with_successor.clone())
        .unwrap();
    assert_eq!(rules.identity("ada"), with_successor.identity("ada"));

    for backup in [without_ada(), with_successor] {
        let (rules, _) = with_ada().merge(backup).unwrap();
        assert!(!accepts_certificate(&rules, "ada"));
        assert_ne!(rules.identity("ada").account("ada"), "ada");
    }
}

fn token(number: usize, expires_unix_s: Option<u64>) -> TokenId {
    TokenId {
        signature: u64::MAX - number as u64,
        expires_unix_s,
    }
}

fn logged_out(rules: AccessRules, user: &str, token: TokenId, now_unix_s: u64) -> AccessRules {
    let logout = Logout {
        token,
        key: TokenKey::default(),
        spare_key: SPARE_KEY,
        now_unix_s,
    };
    rules.apply(0, user, AccessChange::LogOut(logout)).unwrap()
}

#[test]
fn a_token_stays_revoked_after_its_entry_is_removed() {
    let [expiring, renewed, last] = [token(1, Some(100)), token(2, None), token(3, Some(900))];
    let mut rules = with_ada();
    for (token, now_unix_s) in [(expiring, 50), (renewed, 50), (last, 800)] {
        rules = logged_out(rules, "ada", token, now_unix_s);
    }
    let revoked = rules.revoked_tokens("ada");
    assert_eq!(revoked.count(), 2);
    assert!(revoked.contains(expiring) && revoked.contains(renewed) && revoked.contains(last));
    assert!(!revoked.contains(token(4, Some(900))) && !revoked.contains(token(5, None)));
    assert_eq!(rules.recent_changes, with_ada().recent_changes);
}

#[test]
fn too_many_logouts_end_only_the_sessions_of_their_user() {
    let mut rules = logged_out(created(with_ada(), "bob"), "bob", token(0, None), 0);
    for number in 0..=MAX_LOGOUTS_PER_USER {
        assert_eq!(rules.users["ada"].token_key, TokenKey::default());
        rules = logged_out(rules, "ada", token(number, None), 0);
    }
    assert_eq!(rules.users["ada"].token_key, SPARE_KEY);
    assert_eq!(rules.users["bob"].token_key, TokenKey::default());
    assert!(rules.revoked_tokens("bob").contains(token(0, None)));

    rules = logged_out(rules, "ada", token(0, None), 0);
    assert_eq!(
        rules.revoked_tokens("ada").count(),
        0,
        "the key is outdated"
    );
}

#[test]
fn when_all_logouts_are_too_large_the_user_with_the_most_gives_way() {
    let mut rules = with_ada();
    for user in 0.. {
        if codec::encode_message(&rules.logouts).len() > MAX_LOGOUTS_BYTES {
            break;
        }
        let name = format!("user-{user}");
        rules.users.insert(name.clone(), UserRecord::default());
        let tokens = rules.logouts.entry(name).or_default();
        let count = if user == 3 { 1000 } else { 500 };
        (0..count).for_each(|number| tokens.insert(token(number, None)));
    }

    let rules = logged_out(rules, "ada", token(0, None), 0);
    assert!(codec::encode_message(&rules.logouts).len() <= MAX_LOGOUTS_BYTES);
    assert!(rules.revoked_tokens("ada").contains(token(0, None)));
    let has_new_key = |name: &&String| rules.users[*name].token_key == SPARE_KEY;
    let affected: Vec<_> = rules.users.keys().filter(has_new_key).collect();
    assert_eq!(affected, ["user-3"]);
}
