//! What a setting names in one relation: a column, or what a [`Reader`] makes of its columns.

use std::sync::Arc;

use bytes::Bytes;

use super::expression::{Expression, ExpressionError, Filter};
use super::reader::{Reader, bytes_of_hex, not_hex};
use crate::names::quote_ident;
use crate::pgoutput::decoder::BYTEA_OID;
use crate::pgoutput::{Relation, Row};

/// Something that was found.
#[derive(Clone, Debug)]
pub struct Found {
    /// None: the whole row.
    index: Option<usize>,
    name: Arc<str>,
    is_bytea: bool,
    /// None: the column as it is.
    reader: Option<Arc<Reader>>,
}

impl Found {
    /// What `text` names: a column of exactly this name, else what the text says as an [`Expression`].
    pub(crate) fn named(relation: &Relation, text: &str) -> Result<Option<Found>, ExpressionError> {
        if let Some(index) = relation.columns.iter().position(|column| column.name == text) {
            return Ok(Some(Found::column(relation, index)));
        }
        let expression = Expression::parse(text)?;
        Ok(Reader::new(expression, text, relation).map(|reader| match reader.plain_column() {
            Some(index) => Found::column(relation, index),
            None => Found {
                index: reader.index(),
                name: reader.name().into(),
                is_bytea: false,
                reader: Some(Arc::new(reader)),
            },
        }))
    }

    pub(crate) fn column(relation: &Relation, index: usize) -> Found {
        let column = relation.columns.get(index);
        Found {
            index: Some(index),
            name: column.map_or("", |column| &column.name).into(),
            is_bytea: column.is_some_and(|column| column.type_oid == BYTEA_OID),
            reader: None,
        }
    }

    /// The same, with further filters.
    pub(crate) fn filtered(&self, relation: &Relation, filters: &[Filter]) -> Found {
        if filters.is_empty() {
            return self.clone();
        }
        let reader = match &self.reader {
            Some(reader) => reader.with(filters),
            None => Reader::of_column(relation, self.index.unwrap_or(usize::MAX)).with(filters),
        };
        Found { reader: Some(Arc::new(reader)), ..self.clone() }
    }

    /// The same without the filter `base64` at its end; None: it has none.
    pub(crate) fn before_base64(&self) -> Option<Found> {
        let reader = self.reader.as_ref()?.before_base64()?;
        Some(Found { reader: Some(Arc::new(reader)), ..self.clone() })
    }

    /// What stands in the same JSON object under one of these names. None: this is no member of one.
    pub(crate) fn beside(&self, names: &'static [&'static str]) -> Option<Found> {
        let reader = self.reader.as_ref()?.beside(names)?;
        Some(Found { name: reader.name().into(), reader: Some(Arc::new(reader)), ..self.clone() })
    }

    /// As the settings or the table call it.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// The column's place, where it is read as it is.
    pub fn plain(&self) -> Option<usize> {
        self.index.filter(|_| self.reader.is_none())
    }

    /// The column that is read, in whatever way; None: all of them.
    pub fn index(&self) -> Option<usize> {
        self.index
    }

    pub fn is_bytea(&self) -> bool {
        self.is_bytea
    }

    /// The same in SQL. None: SQL has no word for it.
    pub fn sql(&self) -> Option<String> {
        match &self.reader {
            None => Some(quote_ident(&self.name)),
            Some(reader) => reader.sql(),
        }
    }

    /// The text as it is printed; the error is a sentence for whoever mends the row.
    pub(crate) fn text(&self, row: &Row) -> Result<Option<Bytes>, String> {
        match (&self.reader, self.index) {
            (None, Some(index)) => Ok(row.text(index)),
            (None, None) => Ok(None),
            (Some(reader), _) => reader.read(row),
        }
    }

    /// The same, of a `bytea` the bytes, which the server prints as hex.
    pub(crate) fn bytes(&self, row: &Row) -> Result<Option<Bytes>, String> {
        match self.text(row)? {
            Some(text) if self.is_bytea => match bytes_of_hex(&text) {
                Some(bytes) => Ok(Some(bytes)),
                None => Err(not_hex(&self.name, &text)),
            },
            text => Ok(text),
        }
    }
}
