//! Runs a statement in one round trip and converts its result. Every failure is a [`QueryError`] that names what
//! was accessed.
//!
//! ```text
//!  let (epoch, lsn): (i64, Lsn) = query::read(client, "the checkpoint").one(statement, &[&slot]).await?;
//! ```
//!
//! A statement is sent when its future is first polled. Statements that are joined therefore share one round trip, and
//! the server runs them in the order of the arguments.

use std::error::Error;
use std::pin::pin;
use std::str::FromStr;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::TryStreamExt as _;
use futures_util::future::{join_all, join3};
use serde::de::DeserializeOwned;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, FromSqlOwned, IsNull, ToSql, Type, to_sql_checked};

use super::{Client, ErrorKind, SqlError, StatementError, Transaction, kind_of};
use crate::config::TABLES_MAX;
use crate::diagnosis::Diagnosis;
use crate::units::Lsn;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The number of items for which [`pipelined`] has statements in flight.
const PIPELINED_ITEMS: usize = 100;

/// The reason why a result could not be converted.
type QueryErrorCause = Box<dyn Error + Send + Sync>;

/// A statement failed, or its result cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("could not {operation} {what}")]
    Failed { operation: &'static str, what: String, source: StatementError },
    #[error("Postgres returned {what} in a form that this version of walpost cannot read")]
    Unreadable { what: String, source: QueryErrorCause },
    #[error("Postgres returned no row for {what}")]
    NoRow { what: String },
    #[error("a statement took longer than {} s", TIMEOUT.as_secs())]
    TimedOut,
    #[error("there is no walpost.checkpoint in this database; run `walpost setup`")]
    NotSetUp { source: StatementError },
    #[error("the role may not {operation} walpost.checkpoint; run `{}` as the owner", super::grants_command())]
    NotPermitted { operation: &'static str, source: StatementError },
    /// `is_denied` says whether only a privilege is missing.
    #[error("{diagnosis}")]
    UnusableSchema { diagnosis: Diagnosis, is_denied: bool },
    #[error("the server is read-only, so walpost.checkpoint cannot be written")]
    ReadOnly { source: StatementError },
    #[error("schema walpost has version {found}, which a newer walpost created; use that version")]
    TooNew { found: i32 },
    #[error("schema walpost has no version, so it is incomplete or was not created by walpost; run `walpost setup`")]
    Unversioned,
    #[error("slot {slot} is missing, unusable or being recovered, or another process has replaced its checkpoint")]
    NoSlot { slot: String },
    #[error("{0} messages can no longer be parked: another relay has taken over the slot, or a new epoch has begun")]
    Superseded(i64),
    #[error(
        "the settings select more than {TABLES_MAX} tables, which is the limit for one relay; divide them among several \
         relays with narrower patterns, each with its own slot and publication"
    )]
    TooManyTables,
}

impl QueryError {
    /// Returns the SQLSTATE, if the server sent one.
    pub fn sqlstate(&self) -> Option<&str> {
        Some(self.source()?.downcast_ref::<StatementError>()?.code()?.code())
    }

    /// Returns the server's primary message, without the values that it has quoted.
    pub fn server_message(&self) -> Option<&str> {
        self.source()?.downcast_ref::<StatementError>()?.server_message()
    }

    /// Like [`QueryError::server_message`], but with the detail unless that quotes values.
    pub fn server_explanation(&self) -> Option<String> {
        self.source()?.downcast_ref::<StatementError>()?.server_explanation()
    }

    /// Classifies the failure. Returns `None` if neither the server nor the connection reported it.
    pub fn kind(&self) -> Option<ErrorKind> {
        Some(kind_of(self.source()?.downcast_ref::<StatementError>()?))
    }

    /// Returns whether the statement gave up waiting for a lock.
    pub fn is_lock_timeout(&self) -> bool {
        self.sqlstate() == Some("55P03")
    }

    /// Returns whether `walpost.checkpoint` is missing or not accessible to the role.
    pub fn is_absent(&self) -> bool {
        matches!(self, QueryError::NotSetUp { .. } | QueryError::NotPermitted { .. })
    }
}

/// Waits at most ten seconds for a statement. After a timeout it may still be running, so the connection must be
/// dropped.
pub(crate) async fn within<T>(statement: impl Future<Output = Result<T, QueryError>>) -> Result<T, QueryError> {
    tokio::time::timeout(TIMEOUT, statement).await.unwrap_or(Err(QueryError::TimedOut))
}

/// Does `work` for many items at once, so that their statements share round trips. The results have the order of the
/// items. The statements interleave, so neither the caller nor `work` may hold a [`Transaction`].
pub(crate) async fn pipelined<'a, T, F: Future>(items: &'a [T], work: impl Fn(&'a T) -> F) -> Vec<F::Output> {
    let mut results = Vec::new();
    for items in items.chunks(PIPELINED_ITEMS) {
        let futures: Vec<F> = items.iter().map(&work).collect();
        results.extend(join_all(futures).await);
    }
    results
}

/// Runs statements on a client, and reports a failure as "could not `operation` `what`".
#[derive(Clone, Copy)]
pub(crate) struct ErrorLabelingClient<'c, 'a> {
    client: &'c Client,
    operation: &'static str,
    what: &'a str,
    on_checkpoint: bool,
    is_recurring: bool,
}

pub(crate) fn to<'c, 'a>(client: &'c Client, operation: &'static str, what: &'a str) -> ErrorLabelingClient<'c, 'a> {
    ErrorLabelingClient { client, operation, what, on_checkpoint: false, is_recurring: false }
}

pub(crate) fn read<'c, 'a>(client: &'c Client, what: &'a str) -> ErrorLabelingClient<'c, 'a> {
    to(client, "read", what)
}

pub(crate) fn write<'c, 'a>(client: &'c Client, what: &'a str) -> ErrorLabelingClient<'c, 'a> {
    to(client, "write", what)
}

/// Prepares a query on `walpost.checkpoint`, for which a missing table, a missing privilege and a read-only server are
/// distinct errors.
pub(crate) fn checkpoint<'a>(client: &'a Client, operation: &'static str) -> ErrorLabelingClient<'a, 'static> {
    ErrorLabelingClient { on_checkpoint: true, ..to(client, operation, "walpost.checkpoint") }
}

impl<'c> ErrorLabelingClient<'c, '_> {
    /// Lets the server keep the plan of a query that a session repeats, because planning is most of its cost. The query's
    /// text must have few forms, and its best plan must depend neither on the parameters nor on the outbox.
    pub(crate) fn recurring(self) -> Self {
        ErrorLabelingClient { is_recurring: true, ..self }
    }

    /// See [`Transaction::begin`].
    pub(crate) async fn begin(self, first_statements: &str) -> Result<Transaction<'c>, QueryError> {
        Transaction::begin(self.client, first_statements).await.map_err(|source| self.failed(source))
    }

    pub(crate) async fn commit(self, transaction: Transaction<'_>) -> Result<(), QueryError> {
        transaction.commit().await.map_err(|source| self.failed(source))
    }

    /// Returns all rows.
    pub(crate) async fn all<T: FromRow>(self, statement: &str, params: Params<'_>) -> Result<Vec<T>, QueryError> {
        let rows = self.rows(statement, params).await.map_err(|source| self.failed(source))?;
        rows.iter().map(|row| T::from_row(row).map_err(|source| self.unreadable(source))).collect()
    }

    async fn rows(self, statement: &str, params: Params<'_>) -> Result<Vec<Row>, SqlError> {
        if self.is_recurring {
            // The box keeps this future small, which is part of almost every other.
            return Box::pin(self.client.query_recurring(statement, &typed(params))).await;
        }
        self.client.query_typed(statement, &typed(params)).await
    }

    /// Returns the first row, if there is one.
    pub(crate) async fn first<T: FromRow>(self, statement: &str, params: Params<'_>) -> Result<Option<T>, QueryError> {
        Ok(self.all(statement, params).await?.into_iter().next())
    }

    /// Returns the first row, which must exist.
    pub(crate) async fn one<T: FromRow>(self, statement: &str, params: Params<'_>) -> Result<T, QueryError> {
        self.first(statement, params).await?.ok_or_else(|| QueryError::NoRow { what: self.what.to_owned() })
    }

    /// Parses the first row as JSON, or `null` if there is no row. JSON lets one statement serve all Postgres versions,
    /// whose system views differ.
    pub(crate) async fn json<T: DeserializeOwned>(self, statement: &str, params: Params<'_>) -> Result<T, QueryError> {
        let text: Option<String> = self.first(statement, params).await?;
        serde_json::from_str(text.as_deref().unwrap_or("null")).map_err(|source| self.unreadable(source))
    }

    /// Runs [`ErrorLabelingClient::one`] in a read-only transaction with `settings` (`SET LOCAL ...`). The client
    /// must not be in a transaction. The whole transaction is sent at once, so no other statement can get into it.
    pub(crate) async fn one_with<T: FromRow>(
        self,
        settings: &str,
        sql: &str,
        params: Params<'_>,
    ) -> Result<T, QueryError> {
        let rows = self.all_with(settings, sql, params).await?;
        rows.into_iter().next().ok_or_else(|| QueryError::NoRow { what: self.what.to_owned() })
    }

    /// Like [`ErrorLabelingClient::one_with`], but returns all rows.
    pub(crate) async fn all_with<T: FromRow>(
        self,
        settings: &str,
        sql: &str,
        params: Params<'_>,
    ) -> Result<Vec<T>, QueryError> {
        let opening = Transaction::opening(&format!("SET TRANSACTION READ ONLY; {settings}"));
        let (begun, rows, ended) = join3(self.batch(&opening), self.all(sql, params), self.batch("ROLLBACK")).await;
        begun.and(rows).and_then(|rows| ended.map(|()| rows))
    }

    /// Like [`ErrorLabelingClient::all_with`], but passes each row to `visit` as it arrives, and keeps none.
    pub(crate) async fn each_with<T: FromRow>(
        self,
        settings: &str,
        sql: &str,
        params: Params<'_>,
        mut visit: impl FnMut(T),
    ) -> Result<(), QueryError> {
        let transaction = self.begin(&format!("SET TRANSACTION READ ONLY; {settings}")).await?;
        let mut rows = pin!(self.client.query_typed_raw(sql, typed(params)).await.map_err(|it| self.failed(it))?);
        while let Some(row) = rows.try_next().await.map_err(|source| self.failed(source))? {
            visit(T::from_row(&row).map_err(|source| self.unreadable(source))?);
        }
        transaction.roll_back().await.map_err(|source| self.failed(source))
    }

    /// Returns the number of changed rows.
    pub(crate) async fn execute(self, statement: &str, params: Params<'_>) -> Result<u64, QueryError> {
        self.client.execute_typed(statement, &typed(params)).await.map_err(|source| self.failed(source))
    }

    /// Runs several statements without parameters.
    pub(crate) async fn batch(self, statements: &str) -> Result<(), QueryError> {
        self.client.batch_execute(statements).await.map_err(|source| self.failed(source))
    }

    pub(crate) fn failed(self, source: SqlError) -> QueryError {
        let operation = self.operation;
        let source = StatementError::from(source);
        match source.code().filter(|_| self.on_checkpoint).map(|code| code.code()) {
            // These are `undefined_table` and `invalid_schema_name`.
            Some("42P01" | "3F000") => QueryError::NotSetUp { source },
            Some("42501") => QueryError::NotPermitted { operation, source },
            Some("25006") => QueryError::ReadOnly { source },
            _ => QueryError::Failed { operation, what: self.what.to_owned(), source },
        }
    }

    pub(crate) fn unreadable(self, source: impl Into<QueryErrorCause>) -> QueryError {
        QueryError::Unreadable { what: self.what.to_owned(), source: source.into() }
    }
}

/// The parameters of a statement.
pub(crate) type Params<'a> = &'a [&'a dyn Param];

pub(crate) fn typed(params: Params<'_>) -> Vec<(&(dyn ToSql + Sync), Type)> {
    params.iter().map(|param| (*param as _, param.sql_type())).collect()
}

/// A parameter that knows its SQL type, so that the statement need not be prepared first.
pub(crate) trait Param: ToSql + Sync {
    fn sql_type(&self) -> Type;
}

impl<T: SqlParameterType + ToSql + Sync> Param for T {
    fn sql_type(&self) -> Type {
        T::TYPE
    }
}

/// The SQL type that a Rust type is sent as.
pub(crate) trait SqlParameterType {
    const TYPE: Type;
    const ARRAY: Type = Type::ANYARRAY;
}

macro_rules! sql_types {
    ($($rust:ty => $sql:ident $array:ident),*) => {$(
        impl SqlParameterType for $rust {
            const TYPE: Type = Type::$sql;
            const ARRAY: Type = Type::$array;
        }
    )*};
}
sql_types!(str => TEXT TEXT_ARRAY, String => TEXT TEXT_ARRAY, Lsn => TEXT TEXT_ARRAY, bool => BOOL BOOL_ARRAY);
sql_types!(i32 => INT4 INT4_ARRAY, i64 => INT8 INT8_ARRAY, u32 => OID OID_ARRAY, f64 => FLOAT8 FLOAT8_ARRAY);
sql_types!([u8] => BYTEA BYTEA_ARRAY, Vec<u8> => BYTEA BYTEA_ARRAY, i16 => INT2 INT2_ARRAY);

impl<T: SqlParameterType + ?Sized> SqlParameterType for &T {
    const TYPE: Type = T::TYPE;
    const ARRAY: Type = T::ARRAY;
}

impl<T: SqlParameterType> SqlParameterType for Option<T> {
    const TYPE: Type = T::TYPE;
    const ARRAY: Type = T::ARRAY;
}

impl<T: SqlParameterType> SqlParameterType for [T] {
    const TYPE: Type = T::ARRAY;
}

impl<T: SqlParameterType> SqlParameterType for Vec<T> {
    const TYPE: Type = T::ARRAY;
}

/// A type that can be built from a row: a single value from its first column, a tuple, or a struct.
pub(crate) trait FromRow: Sized {
    fn from_row(row: &Row) -> Result<Self, SqlError>;
}

macro_rules! first_column {
    ($($rust:ty $(where $t:ident)?),*) => {$(
        impl$(<$t>)? FromRow for $rust where Self: FromSqlOwned {
            fn from_row(row: &Row) -> Result<Self, SqlError> {
                row.try_get(0)
            }
        }
    )*};
}
first_column!(String, Vec<T> where T, Lsn, bool, i32, i64, u32, f64);
first_column!(Option<T> where T, ParsedText<T> where T, Json<T> where T);

macro_rules! tuples {
    ($(($($t:ident $column:tt),*))*) => {$(
        impl<$($t: FromSqlOwned),*> FromRow for ($($t,)*) {
            fn from_row(row: &Row) -> Result<Self, SqlError> {
                Ok(($(row.try_get($column)?,)*))
            }
        }
    )*};
}
tuples!((A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3) (A 0, B 1, C 2, D 3, E 4) (A 0, B 1, C 2, D 3, E 4, F 5));

/// A `text` column that is parsed with [`FromStr`], such as `xid8::text`.
pub(crate) struct ParsedText<T>(pub T);

/// A `text` column that contains JSON.
pub(crate) struct Json<T>(pub T);

macro_rules! from_text {
    ($rust:ty $(where $t:ident: $bound:path)?, $convert:expr) => {
        impl$(<$t: $bound>)? FromSql<'_> for $rust {
            fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, QueryErrorCause> {
                $convert(str::from_utf8(raw)?).map_err(Into::into)
            }

            fn accepts(sql_type: &Type) -> bool {
                <&str as FromSql>::accepts(sql_type)
            }
        }
    };
}
from_text!(Lsn, Lsn::from_str);
from_text!(ParsedText<T> where T: FromStr<Err: Into<QueryErrorCause>>, |text| T::from_str(text).map(ParsedText));
from_text!(Json<T> where T: DeserializeOwned, |text| serde_json::from_str(text).map(Json));

impl ToSql for Lsn {
    fn to_sql(&self, sql_type: &Type, out: &mut BytesMut) -> Result<IsNull, QueryErrorCause> {
        self.to_string().to_sql(sql_type, out)
    }

    fn accepts(sql_type: &Type) -> bool {
        *sql_type == Type::TEXT
    }

    to_sql_checked!();
}
