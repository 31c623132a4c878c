//! Defines the settings of the section `[columns]`.

use super::{Kind, Setting};
use crate::config::{Columns, NO_COLUMN};

/// The default of most settings in this section.
pub(in crate::config) const DETECTED: &str = "the column is detected";

/// The meaning of an empty setting in this section.
pub(in crate::config) const NONE: &str = "no column is used";

/// Records whether a field needs no column, and returns its columns.
fn accept(columns: &mut Columns, field: &'static str, mut names: Vec<String>) -> Vec<String> {
    if names.is_empty() || names.iter().any(|name| name == NO_COLUMN) {
        columns.optional.insert(field);
    } else {
        columns.optional.remove(field);
    }
    names.retain(|name| name != NO_COLUMN);
    names
}

/// Defines the setting `columns.<field>`.
macro_rules! column {
    ($field:ident, $help:literal) => {
        Setting::new(
            concat!("columns.", stringify!($field)),
            Kind::List(|c, names| c.main.columns.$field = accept(&mut c.main.columns, stringify!($field), names)),
            $help,
        )
        .unset(DETECTED, concat!("[\"", stringify!($field), "\"]"))
        .empty(NONE)
    };
}

pub(super) const ID: Setting =
    column!(id, "The column by which walpost identifies rows and reads the table in batches, usually the primary key");

pub(super) const MESSAGE_ID: Setting =
    column!(message_id, "The column that contains the message id, which consumers use to discard duplicates");

pub(super) const AGGREGATE_TYPE: Setting =
    column!(aggregate_type, "The column that contains the kind of entity, such as `order`, for the default topic name");

pub(super) const AGGREGATE_ID: Setting = column!(aggregate_id, "The column that contains the record's key");

pub(super) const EVENT_TYPE: Setting = column!(event_type, "The column that contains the event type");

pub(super) const TOPIC: Setting = column!(
    topic,
    "The column that contains the row's topic. A value that is neither NULL nor empty overrides route.topic, unless \
     that template contains `{topic}`"
);

pub(super) const PAYLOAD: Setting = column!(payload, "The column that contains the record's value");

pub(super) const HEADERS: Setting = column!(
    headers,
    "The column that contains the row's own headers, as a JSON object or an array of names and values"
);

pub(super) const CREATED_AT: Setting = column!(created_at, "The column that contains the row's creation time");

pub(super) const AVAILABLE_AT: Setting = column!(
    available_at,
    "The column that contains the time at which the row is due. A row that is inserted with a future time waits in the \
     outbox until then"
);

pub(super) const TIME_ZONE: Setting = Setting::new(
    "columns.time_zone",
    Kind::Text(|c, text| {
        let zone = jiff::tz::TimeZone::get(text).ok();
        let name = zone.as_ref().and_then(|zone| zone.iana_name());
        let name = name.ok_or("expected the name of a time zone, such as Europe/Berlin or UTC")?;
        c.main.columns.time_zone = Some(name.to_owned());
        Ok(name.to_owned())
    }),
    "The time zone in which the application writes columns.available_at. It is required if that column has no zone",
)
.unset("walpost refuses a due column without a zone", "\"Europe/Berlin\"");

pub(super) const SCHEMA_ID: Setting = column!(
    schema_id,
    "The column that contains the id of the payload's schema in a schema registry. walpost prefixes the record's \
     value with a zero byte and this id. Leave it unset if the payload is the output of a registry's serializer, which \
     already has that prefix"
)
.unset("values have no prefix", "[\"schema_id\"]");

pub(super) const PARTITION: Setting = column!(
    partition,
    "The column that contains the record's partition. walpost takes the value modulo the number of partitions. If the \
     value is NULL, the key determines the partition"
)
.unset("walpost detects this column only in a few table layouts, so name it if your table has one", "[\"partition\"]");

pub(super) const PUBLISHED_AT: Setting = column!(
    published_at,
    "The mark that identifies a row as published. It is a column, such as `processed_at`, or a comparison with a \
     constant, such as `status = 'SENT'`. The setting after_publish and the commands `backfill`, `recover`, \
     `hand-back` and `tail --compare` use it"
)
.unset("walpost uses the column published_at", "\"status = 'SENT'\"");
