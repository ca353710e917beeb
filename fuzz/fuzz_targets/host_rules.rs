//! Raft stores a host rule as its text, so every accepted rule must read back the same. An error must be one harmless line.

#![no_main]

use libfuzzer_sys::fuzz_target;
use understudy_rules::access::parse_host_rules;

fuzz_target!(|text: &str| {
    match parse_host_rules(text) {
        Ok(rules) => {
            let printed: String = rules.iter().map(|rule| format!("{rule}\n")).collect();
            assert_eq!(parse_host_rules(&printed), Ok(rules));
        }
        Err(error) => {
            assert!((1..=text.split(['\n', '\r']).count()).contains(&error.line), "{error}");
            assert!(!error.to_string().contains(char::is_control), "{error:?}");
        }
    }
});
