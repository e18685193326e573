//! libpq's password file, `~/.pgpass`. Its lines have the form `HOST:PORT:DATABASE:USER:PASSWORD`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use kvorum_types::Result;

use super::parameters::read_text;

/// Returns the password for a host, a port, a database and a user. Like libpq, it skips a file that is not private.
pub fn read(path: &Path, wanted: [&str; 4]) -> Result<Option<String>> {
    let is_private = path
        .metadata()
        .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o077 == 0);
    if !is_private {
        tracing::warn!(file = %path.display(), "the password file is ignored: it must be a file with the mode 0600");
        return Ok(None);
    }
    Ok(find(&read_text(path)?, wanted))
}

fn find(text: &str, wanted: [&str; 4]) -> Option<String> {
    let password = text.lines().find_map(|mut line| {
        for value in wanted {
            line = match line.strip_prefix("*:") {
                Some(rest) => rest,
                // The colons of an IPv6 address need no escapes.
                None => strip_escaped(line, value)?.strip_prefix(':')?,
            };
        }
        Some(first_field(line))
    });
    password.filter(|password| !password.is_empty())
}

/// Removes `prefix` from a text in which a backslash may precede any character.
fn strip_escaped<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    prefix.chars().try_fold(text, |rest, wanted| {
        rest.strip_prefix('\\').unwrap_or(rest).strip_prefix(wanted)
    })
}

fn first_field(text: &str) -> String {
    let mut chars = text.chars();
    std::iter::from_fn(|| match chars.next()? {
        ':' => None,
        '\\' => chars.next().or(Some('\\')),
        other => Some(other),
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_has_the_password() {
        let text = "#db:*:*:*:comment\ndb:1:shop:ada:a\\:b\\\\ :rest\r\n::1:*:*:ada:six\ndb:*:*:a\\:b:colon\n*:*:*:ada:any\n";
        for (wanted, password) in [
            (["db", "1", "shop", "ada"], Some(r"a:b\ ")),
            (["db", "12", "shop", "ada"], Some("any")),
            (["::1", "1", "shop", "ada"], Some("six")),
            (["db", "1", "shop", "a:b"], Some("colon")),
            (["db", "1", "shop", "ad"], None),
        ] {
            assert_eq!(find(text, wanted).as_deref(), password, "{wanted:?}");
        }
    }

    #[test]
    fn a_file_that_others_can_read_is_ignored() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "*:*:*:*:secret").unwrap();
        for (mode, password) in [(0o600, Some("secret")), (0o640, None)] {
            std::fs::set_permissions(&file, PermissionsExt::from_mode(mode)).unwrap();
            assert_eq!(read(file.path(), [""; 4]).unwrap().as_deref(), password);
        }
    }
}
