//! Builds the default configuration from the table of settings.

use std::collections::BTreeMap;
use std::time::Duration;

use super::accept::RawValue;
use super::settings::{SETTINGS, Setting};
use super::{
    AfterPublish, AutoRecover, Columns, ConnectFormat, DeadLetter, Feedback, Headers, Http, Kafka, Log, Messages,
    OnMovedKeys, OnNullKey, OnNullPayload, OnPoison, OnRouteError, ParkedLimits, Partitioner, Postgres, Prune,
    RecordSettingsState, Route, Settings, Shutdown, TableSettings, Topics, TopicsCreate, Traces, WindowLimits,
};

/// Applies a `headers.profile`.
pub(super) fn set_header_names(settings: &mut Settings, names: [&str; 5], cloudevents: bool) {
    let headers = &mut settings.headers;
    [headers.id, headers.event_type, headers.token, headers.created_at, headers.origin] = names.map(str::to_owned);
    headers.cloudevents = cloudevents;
}

/// Returns a setting's default under the header profile of `settings`, or `None` if the setting is unset by default.
pub(super) fn default_text<'a>(setting: &Setting, settings: &'a Settings) -> Option<&'a str> {
    match setting.key {
        "headers.id" => Some(&settings.headers.id),
        "headers.event_type" => Some(&settings.headers.event_type),
        "headers.token" => Some(&settings.headers.token),
        "headers.created_at" => Some(&settings.headers.created_at),
        "headers.origin" => Some(&settings.headers.origin),
        _ => setting.default,
    }
}

pub(super) fn default_value(setting: &Setting, settings: &Settings) -> Option<toml::Value> {
    setting.accept(&mut settings.clone(), &RawValue::Text(default_text(setting, settings)?.to_owned())).ok()
}

/// Returns the configuration in which every setting has its default.
pub(super) fn defaults() -> Settings {
    let mut settings = blank();
    for setting in SETTINGS {
        if let Some(text) = setting.default {
            // A unit test verifies that every default is valid.
            let _ = setting.accept(&mut settings, &RawValue::Text(text.to_owned()));
        }
    }
    settings
}

/// Returns a configuration with placeholder values, which the defaults then overwrite.
fn blank() -> Settings {
    Settings {
        name: String::new(),
        shard: None,
        postgres: Postgres::default(),
        kafka: Kafka::default(),
        topics: Topics {
            prefix: String::new(),
            create: TopicsCreate::Broker,
            config: BTreeMap::new(),
            allow_single_replica: false,
        },
        route: Route { partitioner: Partitioner::Murmur2, on_moved_keys: OnMovedKeys::Stop },
        headers: Headers::default(),
        read_back: true,
        auto_recover: AutoRecover::Never,
        on_poison: OnPoison::Stop,
        on_route_error: OnRouteError::Wait,
        parked: ParkedLimits { max_rows: 0, max_bytes: 0 },
        dead_letter: DeadLetter { topic: String::new() },
        messages: Messages::default(),
        window: WindowLimits { messages: 0, bytes: 0 },
        feedback: Feedback { interval: Duration::ZERO },
        shutdown: Shutdown { timeout: Duration::ZERO },
        http: Http::default(),
        traces: Traces::default(),
        log: Log { level: String::new(), format: None },
        main: TableSettings {
            name: String::new(),
            header_columns: BTreeMap::new(),
            fixed_headers: BTreeMap::new(),
            topic: String::new(),
            row_filter: String::new(),
            columns: Columns::default(),
            connect: ConnectFormat::default(),
            preset: None,
            on_null_payload: OnNullPayload::Error,
            on_null_key: OnNullKey::Error,
            after_publish: AfterPublish::Keep,
            prune: Prune { older_than: None },
        },
        sections: [].into(),
        skip_marked_rows: false,
        is_development: false,
        record_settings: RecordSettingsState::default().into(),
    }
}
