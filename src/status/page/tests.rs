use super::*;
use crate::status::{ConnectionStatus, IncidentStatus, ShardStatus, State, TopicStatus};

#[test]
fn the_page_shows_the_state_reason_remedy_and_figures() {
    let mut status = Status::of(State::Stalled);
    status.reason = Some("no broker answers".into());
    status.remedy = Some("start a broker".into());
    status.slot.name = Some("orders".into());
    status.lag_bytes = Some(3 << 20);
    (status.database, status.table) = (Some("db:5432/shop".into()), Some("events".into()));
    let page = render(&status);
    let outbox = "database db:5432/shop, table events, slot orders";
    for part in ["Stalled", "not ready", "no broker answers", "start a broker", outbox, "3.0 MiB", "Latency"] {
        assert!(page.contains(part), "{part} in {page}");
    }
    assert!(page.contains("href=\"runbook#state-stalled\""), "{page}");
    assert!(!render(&Status::of(State::Streaming)).contains("runbook#"));
    assert!(!page.contains("{{"), "{page}");
}

#[test]
fn the_page_loads_no_external_resources() {
    let page = render(&Status::of(State::Streaming));
    for outside in ["http://", "https://", "src=", "@import", "url("] {
        assert!(!page.contains(outside), "{outside}");
    }
}

/// Every text that comes from elsewhere, on every part of the page.
#[test]
fn markup_in_strings_is_escaped() {
    let evil = "<img src=x onerror=\"y\"> & 'more' {{script}}";
    let mut status = Status::of(State::Starting);
    (status.reason, status.remedy) = (Some(evil.into()), Some(evil.into()));
    status.slot.name = Some(evil.into());
    (status.database, status.table) = (Some(evil.into()), Some(evil.into()));
    status.kafka = ConnectionStatus::failed(evil);
    status.last_incident = Some(IncidentStatus { cause: evil.into(), command: evil.into(), ..Default::default() });
    let mut shard = ShardStatus::of(status.clone());
    shard.state = State::Lost;
    status.shards = vec![shard];
    let topic = TopicStatus { name: evil.into(), ..TopicStatus::default() };
    let event = EventStatus { at: evil.into(), level: evil.into(), text: evil.into(), ..EventStatus::default() };
    status.recent = Some(RecentActivity { topics: vec![topic], events: vec![event], ..RecentActivity::default() });
    let page = render(&status);
    assert!(!page.contains("<img") && !page.contains("onerror=\""), "{page}");
    assert!(
        page.matches("&lt;img src=x onerror=&quot;y&quot;&gt; &amp; &#39;more&#39; {{script}}").count() > 10,
        "{page}"
    );
}

#[test]
fn a_tile_breaks_no_line_inside_an_amount() {
    let breaks = |text| with_whole_amounts(text).replace(' ', "|").replace('\u{a0}', " ");
    assert_eq!(breaks("> 1 min 0 s"), "> 1 min|0 s");
    assert_eq!(breaks("5.0 MiB retained, growing 2 KiB/s"), "5.0 MiB|retained,|growing|2 KiB/s");
}
