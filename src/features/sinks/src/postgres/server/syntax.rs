//! The two forms of libpq's connection strings:
//!
//! ```text
//! postgres://ada@one:5432,[::1]/shop?sslmode=verify-ca
//! host=one,::1 port=5432, user=ada dbname='shop' sslmode=verify-ca
//! ```
//!
//! The first is not a standard URL, because it can have several hosts. The parser of tokio-postgres refuses most of
//! libpq's parameters. No error quotes the string, which can contain a password.

use itertools::Itertools;
use kvorum_types::{Error, Result};
use percent_encoding::percent_decode_str;

/// Returns whether a text has the form `KEYWORD=VALUE …`.
pub fn has_keywords(text: &str) -> bool {
    text.split_once('=')
        .is_some_and(|(first, _)| is_keyword(first.trim()))
}

fn is_keyword(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphabetic() || byte == b'_')
}

/// Returns the keywords and their values, in the order of the string.
pub fn parse(text: &str) -> Result<Vec<(String, String)>> {
    let pairs = match text.split_once("://") {
        Some(("postgres" | "postgresql", rest)) => parse_url(rest)?,
        _ => parse_keywords(text)?,
    };
    if !pairs.iter().all(|(keyword, _)| is_keyword(keyword)) {
        return Err(malformed("the name of a parameter is not a word"));
    }
    Ok(pairs)
}

fn malformed(reason: &str) -> Error {
    Error::invalid(format!(
        "the target's connection string is malformed: {reason}"
    ))
}

/// Parses `[USER[:PASSWORD]@][HOST[:PORT],…][/DATABASE][?KEYWORD=VALUE&…]`.
fn parse_url(text: &str) -> Result<Vec<(String, String)>> {
    let (credentials, rest) = text
        .split_once('@')
        .filter(|(credentials, _)| !credentials.contains('/'))
        .unwrap_or(("", text));
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
    let servers: Vec<_> = servers.split(',').map(split_port).try_collect()?;
    let hosts = servers.iter().map(|(host, _)| host).join(",");
    let ports = servers.iter().map(|(_, port)| port).join(",");

    let mut pairs = vec![
        ("user", user),
        ("password", password),
        ("host", &hosts),
        ("port", &ports),
        ("dbname", database),
    ];
    pairs.retain(|(_, value)| !value.is_empty());
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        pairs.push(match parameter.split_once('=') {
            // This is JDBC's spelling.
            Some(("ssl", "true")) => ("sslmode", "require"),
            Some(pair) => pair,
            None => return Err(malformed("a parameter has no = sign")),
        });
    }
    pairs
        .into_iter()
        .map(|(keyword, value)| Ok((decode(keyword)?, decode(value)?)))
        .collect()
}

fn split_port(server: &str) -> Result<(&str, &str)> {
    let Some(bracketed) = server.strip_prefix('[') else {
        return Ok(server.split_once(':').unwrap_or((server, "")));
    };
    let without_port = || Some((bracketed.strip_suffix(']')?, ""));
    bracketed
        .split_once("]:")
        .or_else(without_port)
        .ok_or_else(|| malformed("write an IPv6 address as [ADDRESS] or [ADDRESS]:PORT"))
}

fn decode(text: &str) -> Result<String> {
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) if !decoded.contains('\0') => Ok(decoded.into_owned()),
        _ => Err(malformed("its % escapes must be UTF-8, and not %00")),
    }
}

/// Parses `KEYWORD=VALUE …`. A value ends at a space, unless it is in single quotes. A backslash escapes any character.
fn parse_keywords(text: &str) -> Result<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    let mut rest = text.trim_ascii_start();
    while !rest.is_empty() {
        let (keyword, value) = rest
            .split_once('=')
            .ok_or_else(|| malformed("expected KEYWORD=VALUE; quote a value with spaces"))?;
        let value = value.trim_ascii_start();
        let quoted = value.strip_prefix('\'');
        let mut chars = quoted.unwrap_or(value).chars();
        let mut unescaped = String::new();
        loop {
            match (chars.next(), quoted) {
                (None, Some(_)) => return Err(malformed("a quote is never closed")),
                (None, None) | (Some('\''), Some(_)) => break,
                (Some(space), None) if space.is_ascii_whitespace() => break,
                (Some('\\'), _) => unescaped.extend(chars.next()),
                (Some(other), _) => unescaped.push(other),
            }
        }
        pairs.push((keyword.trim_ascii_end().to_owned(), unescaped));
        rest = chars.as_str().trim_ascii_start();
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_read_as_libpq_reads_them() {
        for (text, expected) in [
            ("postgres://", ""),
            ("postgresql://:5433", "port=5433"),
            ("postgres://a%40b:p%2F?@db", "user=a@b|password=p/?|host=db"),
            (
                "postgres://a:1,[::1],[::2]:3/x",
                "host=a,::1,::2|port=1,,3|dbname=x",
            ),
            ("postgres://%2Frun/a%20b", "host=/run|dbname=a b"),
            (
                "postgres:///x?user=a@b&options=a+b%3Dc&ssl=true&",
                "dbname=x|user=a@b|options=a+b=c|sslmode=require",
            ),
            (" host = a\tport=1\n", "host=a|port=1"),
            (
                r"user='' password='a \'b\\'dbname=c\ d",
                r"user=|password=a 'b\|dbname=c d",
            ),
            ("password=a://b", "password=a://b"),
        ] {
            let pairs = parse(text).unwrap();
            let mut pairs = pairs.iter().map(|(name, value)| format!("{name}={value}"));
            assert_eq!(pairs.join("|"), expected, "{text}");
        }
    }

    #[test]
    fn malformed_strings_are_refused_without_being_quoted() {
        for text in [
            "password='hunter2",
            "password=a hunter2",
            "password=a hunter2 host=db",
            "postgres://[hunter2",
            "postgres://db?hunter2",
            "postgres://a:hunter2%00@db",
            "postgres://a:hunter2%ff@db",
        ] {
            let error = parse(text).expect_err(text);
            assert!(!error.message.contains("hunter2"), "{error}");
        }
    }
}
