//! Prints `walpost parked list`, with the next steps for each message.

use std::io::Write;

use serde_json::json;

use super::{correction, json_of, named};
use crate::commands::Console;
use crate::config::Settings;
use crate::failure::Fallible;
use crate::kafka::admin::commands::AdminCommands;
use crate::message::outbox::{EscapedText, PoisonReason, QuotedBytes};
use crate::parking;
use crate::parking::messages::ParkedMessageSummary;
use crate::parking::overview::{self, AwaitedTopic, ROUTE};
use crate::postgres::SqlSession;
use crate::printable;
use crate::units::{counted, human_bytes, human_seconds};

/// The steps that correct a row are printed for this many messages.
const CORRECTIONS_MAX: usize = 10;
const INDENT: &str = "        ";
const WRONG_NAME: &str = "if the name is wrong, correct route.topic and restart the relay; if a row is the cause, correct it \
    with UPDATE, discard its message (`walpost parked discard ID`), and replay it (`walpost replay --id ROW_ID`); \
    with after_publish = \"delete\", and for a logical message, write the event again before you discard the message";
const WHERE_IDS_ARE: &str =
    "`walpost parked list --all` lists each message, and gives these steps with its ID and ROW_ID";

pub(super) async fn print_json(
    session: &SqlSession,
    slots: &[String],
    all: bool,
    limit: i64,
    out: &mut Console<'_>,
) -> Fallible {
    let found = parking::messages::list(session, slots, all, limit).await?;
    let messages = Vec::from_iter(found.iter().map(json_of));
    Ok(writeln!(out, "{:#}", json!({ "slot": named(slots), "messages": messages }))?)
}

/// Unless `all` is set, the messages that wait for one topic share an entry.
pub(super) async fn print_text(
    session: &SqlSession,
    settings: &Settings,
    slots: &[String],
    all: bool,
    limit: i64,
    out: &mut Console<'_>,
) -> Fallible {
    let (found, topics) = if all {
        (parking::messages::list(session, slots, true, limit).await?, Vec::new())
    } else {
        let unsendable = overview::unsendable(session, slots, limit).await?;
        (unsendable, overview::awaited_topics(session, slots).await?)
    };
    if found.is_empty() && topics.is_empty() {
        return Ok(writeln!(out, "nothing is parked for slot {}", named(slots))?);
    }
    for topic in topics.iter().take(limit as usize) {
        print_topic(topic, out)?;
    }
    if !topics.is_empty() {
        writeln!(out, "{WHERE_IDS_ARE}")?;
    }
    let commands = AdminCommands::new(settings);
    let correctable = Vec::from_iter(found.iter().filter(|it| may_have_wrong_value(it)).take(CORRECTIONS_MAX));
    let corrections = correction::steps_by_id(session, settings, slots, &correctable).await?;
    for message in &found {
        print_message(message, &commands, out)?;
        if is_overtaken(message) {
            writeln!(out, "{INDENT}later events overtake this message")?;
        }
        for (step, number) in corrections.get(&message.id).into_iter().flatten().zip(1..) {
            writeln!(out, "{INDENT}{number}. {}", printable::line(step))?;
        }
    }
    if found.is_empty() {
        return Ok(());
    }
    print_legend(&found, out)?;
    let queue = if found.iter().any(|message| message.behind > 0) { " and those queued behind it" } else { "" };
    writeln!(
        out,
        "`walpost parked show ID` prints a message, `walpost parked retry ID` publishes it{queue}, and `walpost parked \
         discard ID` deletes it"
    )?;
    Ok(())
}

/// Names the columns, and explains those words in them that do not explain themselves.
fn print_legend(messages: &[ParkedMessageSummary], out: &mut dyn Write) -> Fallible {
    writeln!(out, "each entry shows a message's ID, state, age, topic, key, reason and size")?;
    for (state, meaning) in [
        ("retry", "the relay will publish the message as soon as it can, without a further command"),
        ("waiting", "the message waits behind an earlier one"),
        ("discard", "the relay has been asked to delete the message"),
    ] {
        if messages.iter().any(|message| message.state == state) {
            writeln!(out, "the state \"{state}\" means that {meaning}")?;
        }
    }
    if messages.iter().any(|message| message.reason == ROUTE) {
        writeln!(out, "the reason \"{ROUTE}\" means that the message's topic is missing or rejects every record")?;
    }
    Ok(())
}

/// Returns whether the message needs a decision, and has no queue because it lacks a valid topic or key.
fn is_overtaken(message: &ParkedMessageSummary) -> bool {
    let has_queue = message.topic.is_some() && message.key.as_ref().is_some_and(|key| !key.is_empty());
    !has_queue && message.state == "parked" && message.reason != ROUTE
}

/// A topic that rejects every record may be mistyped.
fn may_have_wrong_value(message: &ParkedMessageSummary) -> bool {
    use PoisonReason::{BadHeaders, BadKey, BadPayload, BadTopic, NoMessageId, NullKey, NullPayload, ReservedHeader};
    let reasons = [BadHeaders, BadKey, BadPayload, BadTopic, NoMessageId, NullKey, NullPayload, ReservedHeader];
    if message.reason == ROUTE {
        return message.state != "discard";
    }
    message.state == "parked" && reasons.iter().any(|reason| reason.as_str() == message.reason)
}

fn print_topic(topic: &AwaitedTopic, out: &mut dyn Write) -> Fallible {
    let AwaitedTopic { name, messages, age_seconds, error, needs_retry } = topic;
    let (messages, age) = (counted(*messages, "message"), human_seconds(*age_seconds));
    writeln!(out, "the topic {name} does not accept records: {messages} waiting for it, the oldest for {age}")?;
    writeln!(out, "{INDENT}{}", EscapedText(error))?;
    if *needs_retry {
        writeln!(out, "{INDENT}once the topic accepts records, run `walpost parked retry --all`")?;
    }
    writeln!(out, "{INDENT}{WRONG_NAME}")?;
    Ok(())
}

fn print_message(message: &ParkedMessageSummary, commands: &AdminCommands, out: &mut dyn Write) -> Fallible {
    let age = human_seconds(message.age_seconds);
    let topic = message.topic.as_deref().unwrap_or("no topic");
    write!(out, "{:>6}  {:<8} {age:>8} ago  {topic}", message.id, message.state)?;
    if let Some(key) = &message.key {
        write!(out, "  key {}", QuotedBytes(key))?;
    }
    write!(out, "  {}, {}", message.reason, human_bytes(message.value_bytes))?;
    if message.attempts > 0 {
        write!(out, ", {}", counted(message.attempts.unsigned_abs().into(), "additional attempt"))?;
    }
    if message.behind > 0 {
        write!(out, ", {} queued behind it", counted(message.behind, "message"))?;
    }
    writeln!(out)?;
    if !message.error.is_empty() {
        writeln!(out, "{INDENT}{}", EscapedText(&message.error))?;
    }
    if message.reason == PoisonReason::TooLarge.as_str()
        && let Some(topic) = &message.topic
    {
        let (advice, command) = commands.raise_limit(topic, message.value_bytes);
        writeln!(out, "{INDENT}{advice}: {command}")?;
        writeln!(out, "{INDENT}then: walpost parked retry {}", message.id)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(count: u64) -> ParkedMessageSummary {
        ParkedMessageSummary {
            id: 7,
            state: "parked".into(),
            topic: Some("orders".into()),
            key: Some(b"k".to_vec()),
            message_id: "m".into(),
            reason: "null_payload".into(),
            error: String::new(),
            attempts: count as i32,
            value_bytes: 0,
            parked_at: String::new(),
            age_seconds: 0.0,
            behind: count,
        }
    }

    fn listed(count: u64) -> String {
        let mut out = Vec::new();
        print_message(&entry(count), &AdminCommands::new(&Settings::default()), &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn the_legend_explains_only_the_words_that_are_listed() {
        let legend = |message: ParkedMessageSummary| {
            let mut out = Vec::new();
            print_legend(&[message], &mut out).unwrap();
            String::from_utf8(out).unwrap()
        };
        assert_eq!(legend(entry(0)).lines().count(), 1);
        let text = legend(ParkedMessageSummary { state: "retry".into(), reason: ROUTE.into(), ..entry(0) });
        assert!(text.contains("the state \"retry\" means") && text.contains("the reason \"route\" means"), "{text}");
    }

    #[test]
    fn the_list_uses_the_singular_for_one_and_the_plural_for_more() {
        assert!(listed(1).contains(", 1 additional attempt, 1 message queued behind it\n"), "{}", listed(1));
        assert!(listed(2).contains(", 2 additional attempts, 2 messages queued behind it\n"), "{}", listed(2));
    }
}
