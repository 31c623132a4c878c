//! The SQL blocks of each document run, in their order, in a database that has been set up. `tests/tidy` checks the
//! command lines.

use std::fs;
use std::path::PathBuf;

use kit::*;

#[test]
fn sql_in_the_documents_runs() {
    let postgres = Postgres::start_major(MAJOR);
    for document in documents() {
        let text = fs::read_to_string(&document).expect("a readable document");
        let blocks = sql_blocks(&text);
        // The guide to scheduled events needs other tables, and has its own tests.
        if blocks.is_empty() || document.ends_with(super::scheduled::GUIDE) {
            continue;
        }
        let fixture = OutboxFixture::new(&postgres, Kafka::shared(), TablePreset::Walpost);
        let sql = fixture.sql();
        for (line, block) in blocks {
            if let Err(error) = sql.try_execute(&block) {
                panic!("{}:{line}: {}\n{block}", document.display(), explain(&error));
            }
        }
    }
}

#[test]
fn the_default_table_can_be_partitioned_as_documented_slow() {
    let guide = fs::read_to_string(repository().join("docs/guides/schema-changes.md")).expect("the guide");
    let table = fs::read_to_string(repository().join("sql/001_outbox_table.sql")).expect("the default table");
    // Postgres 17 has changed how partitions treat identity columns.
    for major in [16, MAJOR] {
        let postgres = Postgres::start_major(major);
        let outbox = ShortPayloadOutbox::with(&postgres, &table);
        let add = |payload: u32| {
            outbox.sql.execute(&format!(
                "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
                 values ('a', 'k', 'e', '{payload}')"
            ));
        };
        outbox.run("setup");
        let relay = outbox.walpost("run").spawn();
        add(1);
        outbox.wait_horizon();
        relay.stop();
        sql_blocks(&guide).iter().for_each(|(_, block)| outbox.sql.execute(block));
        add(2);
        outbox.run("recover --yes");
        outbox.sql.execute("alter table outbox_messages alter id restart 100000000");
        add(3);
        outbox.catch_up();
        assert_eq!(outbox.published(), "1 2 3");
    }
}

fn documents() -> Vec<PathBuf> {
    let (mut folders, mut found) = (vec![repository().join("docs")], vec![repository().join("README.md")]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|end| end == "md") {
                found.push(path);
            }
        }
    }
    found.retain(|path| path.is_file());
    found.sort();
    found
}

/// Returns the code blocks marked `sql`, each with its first line number.
pub fn sql_blocks(text: &str) -> Vec<(usize, String)> {
    let (mut blocks, mut open) = (Vec::new(), false);
    for (number, line) in text.lines().enumerate() {
        match line.trim() {
            "```sql" => {
                open = true;
                blocks.push((number + 2, String::new()));
            }
            "```" => open = false,
            _ if open => blocks.last_mut().expect("just begun").1 += &format!("{line}\n"),
            _ => {}
        }
    }
    blocks
}
