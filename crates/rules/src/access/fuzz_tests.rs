use understudy_testkit::fuzz;

use super::{Login, parse_host_rules, token};

/// Raft stores a host rule as its text, so every accepted rule must read back the same. An error must be one harmless line.
#[test]
fn fuzz_host_rules() {
    let examples = [
        "host all 10.1.2.3/16 password\n",
        "hostssl replication,+admin ::1 cert # a comment\r\nhostnossl all ::ffff:10.0.0.0/104 reject\n",
    ];
    let words = ["host ", " all", ",+admin", "/0", " cert-password\n", " trust\n", "\u{feff}", "\x1b", "\r", "\""];

    fuzz::run(&examples.map(Vec::from), &words.map(str::as_bytes), |input| {
        let text = String::from_utf8_lossy(input);
        match parse_host_rules(&text) {
            Ok(rules) => {
                let printed: String = rules.iter().map(|rule| format!("{rule}\n")).collect();
                assert_eq!(parse_host_rules(&printed), Ok(rules));
                printed
            }
            Err(error) => {
                assert!((1..=text.split(['\n', '\r']).count()).contains(&error.line), "{error}");
                assert!(!error.to_string().contains(char::is_control), "{error:?}");
                error.to_string()
            }
        }
    });
}

/// A token has one spelling, and its signature covers all claims. Every signature counts as valid here, so that the parser of the
/// claims is reached.
#[test]
fn fuzz_token() {
    let example = |user: &str| {
        let login = Login { user: user.parse().unwrap(), password_epoch: 1 };
        token::format(&login, 2, |_| [3; 32]).into_bytes()
    };
    let words = ["ust1.", ".", "=", "A", "B", "_", "AAAA"];

    fuzz::run(&["ann", "root", "system:apiserver"].map(example), &words.map(str::as_bytes), |input| {
        let text = String::from_utf8_lossy(input);
        assert_eq!(token::parse(&text, |_, _| false), None);

        let mut checked = None;
        let parsed = token::parse(&text, |signed, signature| {
            checked = Some((signed.to_vec(), signature.to_vec()));
            true
        });
        let Some((login, expires_at_ms)) = parsed else { return String::new() };

        let (signed, signature) = checked.expect("the signature was checked");
        let written = token::format(&login, expires_at_ms, |to_sign| {
            assert_eq!(to_sign, signed);
            signature
        });
        assert_eq!(written, text);
        login.user.to_string()
    });
}
