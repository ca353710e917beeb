//! A failure as `status` and `doctor` report it.

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Problem {
    /// For people.
    pub text: String,
    /// What is wrong with the repository, without the action and the object. `doctor` reports problems with the same cause together.
    /// `None` if it is unknown. Every user sees it, so it never contains the output of a command.
    pub cause: Option<String>,
}

impl Problem {
    /// A problem whose text names nothing but its cause.
    pub(crate) fn of_cause(cause: String) -> Self {
        Self { text: cause.clone(), cause: Some(cause) }
    }

    /// Puts the consequence of the problem before its text.
    #[must_use]
    pub fn context(self, consequence: &str) -> Self {
        Self { text: format!("{consequence}: {}", self.text), ..self }
    }
}

impl From<String> for Problem {
    fn from(text: String) -> Self {
        Self { text, cause: None }
    }
}
