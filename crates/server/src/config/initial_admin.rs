//! The first admin of a new cluster.

use understudy_database::access::{hash_password, token_key_of};
use understudy_rules::access::InitialAdmin;
use understudy_subscriber::source::read_password;

use super::{ConfigError, ServerConfig};

const PASSWORD_FILE: &str = "initial_admin_password_file";

impl ServerConfig {
    /// The admin must be able to log in, with a password or a certificate.
    pub(super) fn check_initial_admin(&self) -> Result<(), ConfigError> {
        match (&self.initial_admin, &self.initial_admin_password_file) {
            (None, Some(_)) => Err(ConfigError::Missing { name: "initial_admin" }),
            (Some(_), None) if self.tls_ca.is_none() => Err(ConfigError::Missing { name: PASSWORD_FILE }),
            (None, None) | (Some(_), _) => Ok(()),
        }
    }

    /// Blocks while it reads and hashes the password. Once the node belongs to a cluster, the file may be deleted.
    pub(crate) fn load_initial_admin(&self, belongs_to_cluster: bool) -> Result<Option<InitialAdmin>, ConfigError> {
        let Some(name) = self.initial_admin.clone() else { return Ok(None) };
        let admin = InitialAdmin { name, password: None, token_key: None };
        let Some(path) = &self.initial_admin_password_file else { return Ok(Some(admin)) };

        let invalid = |why: String| ConfigError::Value {
            name: PASSWORD_FILE.to_owned(),
            origin: self.origin_of(PASSWORD_FILE).clone(),
            text: path.display().to_string(),
            why,
        };
        let password = match read_password(path) {
            Ok(password) => password,
            Err(error) if belongs_to_cluster => {
                tracing::info!(%error, "initial_admin has no password on this server");
                return Ok(Some(admin));
            }
            Err(error) => return Err(invalid(error.to_string())),
        };
        let hash = hash_password(&password).map_err(|error| invalid(error.to_string()))?;
        let token_key = token_key_of(&password).map_err(|error| invalid(error.to_string()))?;
        Ok(Some(InitialAdmin { password: Some(hash), token_key: Some(token_key), ..admin }))
    }
}
