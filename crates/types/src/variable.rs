//! The environment variables with which commands connect. A command may run beside a server, so none has the name of a setting.

pub const CLIENT_CA: &str = "UNDERSTUDY_CLIENT_CA";
pub const CLIENT_CERT: &str = "UNDERSTUDY_CLIENT_CERT";
pub const CLIENT_KEY: &str = "UNDERSTUDY_CLIENT_KEY";
pub const USER: &str = "UNDERSTUDY_USER";
pub const PASSWORD: &str = "UNDERSTUDY_PASSWORD";
pub const PASSWORD_FILE: &str = "UNDERSTUDY_PASSWORD_FILE";
pub const NEW_PASSWORD: &str = "UNDERSTUDY_NEW_PASSWORD";
pub const TOKEN: &str = "UNDERSTUDY_TOKEN";
pub const ALLOW_CLEARTEXT_PASSWORD: &str = "UNDERSTUDY_ALLOW_CLEARTEXT_PASSWORD";
/// `understudy lock` sets these two for its command, which may be a server.
pub const FENCING_TOKEN: &str = "UNDERSTUDY_FENCING_TOKEN";
pub const FENCING_REVISION: &str = "UNDERSTUDY_FENCING_REVISION";

pub const OF_CLIENTS: [&str; 11] = [
    CLIENT_CA,
    CLIENT_CERT,
    CLIENT_KEY,
    USER,
    PASSWORD,
    PASSWORD_FILE,
    NEW_PASSWORD,
    TOKEN,
    ALLOW_CLEARTEXT_PASSWORD,
    FENCING_TOKEN,
    FENCING_REVISION,
];
/// Child processes do not inherit these.
pub const SECRETS: [&str; 3] = [PASSWORD, NEW_PASSWORD, TOKEN];
