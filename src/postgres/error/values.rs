//! Removes the values of rows from the errors of Postgres, which reach the log and the status.

use std::fmt;
use std::ops::Deref;

use super::ServerError;
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::SqlError;

/// The classes of errors whose detail quotes a row or a key, such as those of data and of constraints.
const CLASSES_WITH_ROWS: [&str; 5] = ["21", "22", "23", "27", "44"];
/// These data exceptions concern settings and encodings, and their messages quote names.
const QUOTES_NAMES: [&str; 3] = ["22021", "22023", "22P05"];
/// The functions of Postgres that report the message of a procedure.
const RAISING_ROUTINES: [&str; 4] = ["exec_stmt_raise", "exec_stmt_assert", "PLy_", "plperl_"];
/// walpost's own blocks and functions, as the context of an error names them.
const OWN_PROCEDURES: [&str; 2] = ["inline_code_block", "release_scheduled("];
/// The quotation marks of Postgres's translations.
const QUOTES: [char; 6] = ['"', '«', '»', '„', '“', '”'];

impl ServerError {
    /// `context` is the server's call stack, with the innermost call first.
    pub(super) fn without_values(mut self, context: Option<&str>) -> ServerError {
        let caller = context.and_then(|context| context.lines().next()).unwrap_or("a function");
        let routine = self.routine.as_deref().unwrap_or_default();
        let is_raised = RAISING_ROUTINES.iter().any(|raising| routine.starts_with(raising));
        let is_foreign = is_raised && !OWN_PROCEDURES.iter().any(|own| caller.contains(own));
        let has_row = CLASSES_WITH_ROWS.iter().any(|class| self.sqlstate.starts_with(class));
        if !is_foreign && !has_row {
            return self;
        }
        tracing::debug!("Postgres reports {self}");
        self.detail = None;
        if is_foreign {
            self.message = format!("{caller} has raised an error, whose text is in the server's log");
            self.hint = None;
        } else if self.sqlstate.starts_with("22") && !is_raised {
            let quotes_names = QUOTES_NAMES.contains(&self.sqlstate.as_str()) && !routine.contains("decode");
            if !quotes_names {
                self.message = without_quotations(&self.message);
            }
        }
        self
    }
}

/// A value may itself contain quotation marks, so everything between the first and the last one is removed.
fn without_quotations(message: &str) -> String {
    let Some((before, rest)) = message.split_once(QUOTES) else { return message.to_owned() };
    let after = rest.rsplit_once(QUOTES).map_or("", |(_, after)| after);
    format!("{before}\"…\"{after}")
}

/// The error of a statement, which is displayed without the values that Postgres has quoted.
#[derive(Debug)]
pub struct StatementError {
    driver: SqlError,
    server: Option<Box<ServerError>>,
}

impl StatementError {
    /// Returns the server's primary message.
    pub fn server_message(&self) -> Option<&str> {
        Some(&self.server.as_ref()?.message)
    }

    /// Returns that message with its detail.
    pub fn server_explanation(&self) -> Option<String> {
        let ServerError { message, detail, .. } = &**self.server.as_ref()?;
        Some(match detail {
            Some(detail) => format!("{message} ({})", detail.trim_end_matches('.')),
            None => message.clone(),
        })
    }
}

impl From<SqlError> for StatementError {
    fn from(driver: SqlError) -> StatementError {
        StatementError { server: driver.as_db_error().map(|error| Box::new(error.into())), driver }
    }
}

impl Deref for StatementError {
    type Target = SqlError;

    fn deref(&self) -> &SqlError {
        &self.driver
    }
}

impl fmt::Display for StatementError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(server) = &self.server else { return f.write_str(&self.driver.text()) };
        write!(f, "{}: {}", server.severity, server.message)?;
        if let Some(detail) = &server.detail {
            write!(f, "\nDETAIL: {detail}")?;
        }
        if let Some(hint) = &server.hint {
            write!(f, "\nHINT: {hint}")?;
        }
        Ok(())
    }
}

// It has no source, because the driver's error would print the values.
impl std::error::Error for StatementError {}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(sqlstate: &str, message: &str, routine: &str, context: &str) -> String {
        let body = format!("SERROR\0C{sqlstate}\0M{message}\0Drow (jane)\0R{routine}\0W{context}\0\0");
        ServerError::parse(body.as_bytes()).to_string()
    }

    #[test]
    fn an_error_keeps_its_names_and_loses_its_values() {
        assert_eq!(
            shown("22P02", "invalid input syntax for type uuid: \"ja\"ne\"", "string_to_uuid", ""),
            "ERROR: invalid input syntax for type uuid: \"…\" (SQLSTATE 22P02)"
        );
        assert_eq!(
            shown("23514", "new row violates check constraint \"paid\"", "ExecConstraints", ""),
            "ERROR: new row violates check constraint \"paid\" (SQLSTATE 23514)"
        );
        assert_eq!(
            shown("42501", "not for jane", "exec_stmt_raise", "PL/pgSQL function audit() line 1\ninline_code_block"),
            "ERROR: PL/pgSQL function audit() line 1 has raised an error, whose text is in the server's log (SQLSTATE 42501)"
        );
        let own = shown("55006", "the slot is in use", "exec_stmt_raise", "PL/pgSQL function inline_code_block line 3");
        assert!(own.starts_with("ERROR: the slot is in use"), "{own}");
    }
}
