//! A token has one spelling, and its signature covers all claims. Every signature counts as valid here, so that the parser of the
//! claims is reached.

#![no_main]

use libfuzzer_sys::fuzz_target;
use understudy_rules::access::token;

fuzz_target!(|text: &str| {
    assert_eq!(token::parse(text, |_, _| false), None);
    let mut checked = None;
    let parsed = token::parse(text, |signed, signature| {
        checked = Some((signed.to_vec(), signature.to_vec()));
        true
    });
    if let Some((login, expires_at_ms)) = parsed {
        let (signed, signature) = checked.expect("the signature was checked");
        let written = token::format(&login, expires_at_ms, |to_sign| {
            assert_eq!(to_sign, signed);
            signature
        });
        assert_eq!(written, text);
    }
});
