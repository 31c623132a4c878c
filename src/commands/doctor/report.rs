//! Defines the result of a check, and formats the report as text or JSON.

use std::collections::HashSet;
use std::io::Write;

use serde::Serialize;
use textwrap::WordSeparator;
use textwrap::core::Word;

use super::switch;
use crate::diagnosis::Diagnosis;
use crate::kafka::admin::commands::TOOLS;
use crate::printable;
use crate::units::counted;

/// The indentation of the paragraphs below the name of a check.
const INDENT: usize = 6;

/// The severity of a check's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckSeverity {
    Ok,
    /// walpost works, but there is a risk.
    Warn,
    /// walpost does not work, or it will lose rows or harm the database.
    Fail,
    /// The check could not run.
    Skip,
}

impl CheckSeverity {
    pub fn as_str(self) -> &'static str {
        match self {
            CheckSeverity::Ok => "ok",
            CheckSeverity::Warn => "warn",
            CheckSeverity::Fail => "fail",
            CheckSeverity::Skip => "skip",
        }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CheckResult {
    /// The name, in the form `subject.detail`. It is stable, because scripts depend on it.
    pub name: &'static str,
    pub outcome: CheckSeverity,
    pub saw: String,
    /// Why the finding matters. It is empty if the check passed.
    pub why: String,
    /// The statement or setting that fixes the problem. It is empty if the check passed.
    pub remedy: String,
    #[serde(skip)]
    pub(super) layout: Box<Layout>,
}

/// The facts about a result that determine whether and how the report prints it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// It is set only for results that can supersede each other.
    pub object: Option<CheckedObject>,
    /// For a verdict, these are the checks of the same table whose findings it lists.
    pub included_checks: Vec<&'static str>,
    /// Whether the remedy is an SQL statement, which is never wrapped.
    pub is_remedy_sql: bool,
}

/// What a result is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CheckedObject {
    Table { oid: u32 },
    Topic(String),
}

impl CheckResult {
    pub fn ok(name: &'static str, saw: impl Into<String>) -> CheckResult {
        CheckResult::of(CheckSeverity::Ok, name, "", Diagnosis::new(saw, ""))
    }

    pub fn warn(
        name: &'static str,
        saw: impl Into<String>,
        why: impl Into<String>,
        remedy: impl Into<String>,
    ) -> CheckResult {
        CheckResult::of(CheckSeverity::Warn, name, &why.into(), Diagnosis::new(saw, remedy))
    }

    pub fn fail(
        name: &'static str,
        saw: impl Into<String>,
        why: impl Into<String>,
        remedy: impl Into<String>,
    ) -> CheckResult {
        CheckResult::of(CheckSeverity::Fail, name, &why.into(), Diagnosis::new(saw, remedy))
    }

    pub fn of(outcome: CheckSeverity, name: &'static str, why: &str, diagnosis: Diagnosis) -> CheckResult {
        CheckResult {
            name,
            outcome,
            saw: diagnosis.reason,
            why: why.into(),
            remedy: diagnosis.remedy,
            layout: Box::default(),
        }
    }

    pub fn skip(name: &'static str, why: impl Into<String>) -> CheckResult {
        CheckResult::of(CheckSeverity::Skip, name, &why.into(), Diagnosis::new("not checked", ""))
    }

    pub(super) fn about(mut self, object: CheckedObject) -> CheckResult {
        self.layout.object = Some(object);
        self
    }

    pub(super) fn including(mut self, checks: Vec<&'static str>) -> CheckResult {
        self.layout.included_checks = checks;
        self
    }

    pub(super) fn with_sql_remedy(mut self) -> CheckResult {
        self.layout.is_remedy_sql = true;
        self
    }

    /// Returns whether this verdict already lists the finding of `other`.
    fn includes(&self, other: &CheckResult) -> bool {
        self.layout.object == other.layout.object && self.layout.included_checks.contains(&other.name)
    }
}

/// The checks of either Postgres or Kafka.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerCheckResults {
    pub checks: Vec<CheckResult>,
    /// The id of the Kafka cluster, as the brokers report it or as the checkpoint records it.
    pub kafka_cluster_id: Option<String>,
}

impl From<Vec<CheckResult>> for ServerCheckResults {
    fn from(checks: Vec<CheckResult>) -> ServerCheckResults {
        ServerCheckResults { checks, kafka_cluster_id: None }
    }
}

/// The results of all checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DoctorReport {
    pub checks: Vec<CheckResult>,
}

impl DoctorReport {
    /// Returns whether any check failed.
    pub fn failed(&self) -> bool {
        self.count(CheckSeverity::Fail) > 0
    }

    fn count(&self, outcome: CheckSeverity) -> usize {
        self.checks.iter().filter(|check| check.outcome == outcome).count()
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::json!({ "ok": !self.failed(), "checks": self.checks })
    }

    /// Puts failures before warnings, and the verdict last.
    fn sorted(&self) -> DoctorReport {
        let mut sorted = self.clone();
        let order = [CheckSeverity::Ok, CheckSeverity::Skip, CheckSeverity::Fail, CheckSeverity::Warn];
        sorted.checks.sort_by_key(|check| {
            (check.name == switch::NAME, order.iter().position(|outcome| *outcome == check.outcome))
        });
        sorted
    }

    /// Writes all checks as text.
    pub fn text(&self, out: &mut (dyn Write + Send)) -> std::io::Result<()> {
        self.sorted().lines(out)?;
        self.summary(self, out)
    }

    /// Writes only the problems and the verdict, with their sentences wrapped at `width`.
    pub fn problems(&self, width: usize, out: &mut (dyn Write + Send)) -> std::io::Result<()> {
        let mut shown = self.sorted();
        let is_problem = |check: &CheckResult| matches!(check.outcome, CheckSeverity::Warn | CheckSeverity::Fail);
        let verdict = self.checks.iter().find(|check| check.name == switch::NAME);
        let is_in_verdict = |check: &CheckResult| verdict.is_some_and(|verdict| verdict.includes(check));
        shown.checks.retain(|check| check.name == switch::NAME || (is_problem(check) && !is_in_verdict(check)));
        for group in shown.groups() {
            let CheckResult { name, outcome, why, .. } = group[0];
            writeln!(out, "{:<4}  {name}", outcome.as_str())?;
            for line in distinct_lines(group.iter().map(|check| check.saw.as_str())).lines() {
                let (label, text) = line.strip_prefix("- ").map_or(("", line), |item| ("- ", item));
                wrap(label, text, width, out)?;
            }
            wrap("why: ", why, width, out)?;
            let mut seen = HashSet::new();
            for check in group.iter().filter(|check| seen.insert(&check.remedy)) {
                let (sentence, script) = check.remedy.split_once('\n').unwrap_or((&check.remedy, ""));
                if check.layout.is_remedy_sql {
                    writeln!(out, "{:INDENT$}do: {sentence}", "")?;
                } else {
                    wrap("do: ", sentence, width, out)?;
                }
                script.lines().try_for_each(|line| writeln!(out, "{}", format!("{:10}{line}", "").trim_end()))?;
            }
            writeln!(out)?;
        }
        self.summary(&shown, out)
    }

    /// Counts the problems as `shown` has listed them.
    fn summary(&self, shown: &DoctorReport, out: &mut (dyn Write + Send)) -> std::io::Result<()> {
        let [ok, skip] = [CheckSeverity::Ok, CheckSeverity::Skip].map(|outcome| self.count(outcome));
        let listed = |outcome| shown.groups().iter().filter(|group| group[0].outcome == outcome).count();
        let [warn, fail] = [CheckSeverity::Warn, CheckSeverity::Fail].map(listed);
        // The warnings may have pushed the failures off the screen.
        if warn > 0 && fail > 0 {
            let failed = shown.checks.iter().filter(|check| check.outcome == CheckSeverity::Fail);
            let names = distinct_lines(failed.map(|check| check.name)).replace('\n', ", ");
            writeln!(out, "Begin with the failures above: {names}")?;
        }
        writeln!(out, "{ok} ok, {}, {fail} failed, {skip} skipped", counted(warn as u64, "warning"))
    }

    /// Writes one line for each check, followed by its reason and remedy. A problem that was found several times, for
    /// example for each topic, is written once with all its findings.
    pub fn lines(&self, out: &mut (dyn Write + Send)) -> std::io::Result<()> {
        let width = self.checks.iter().map(|check| check.name.len()).max().unwrap_or(0);
        for group in self.groups() {
            let CheckResult { name, outcome, why, .. } = group[0];
            let saw = distinct_lines(group.iter().map(|check| check.saw.as_str()));
            let remedy = distinct_lines(group.iter().map(|check| check.remedy.as_str()));
            writeln!(out, "{:<4}  {name:<width$}  {}", outcome.as_str(), indented(&saw, width + 8))?;
            for (label, text) in [("why", why), ("do", &remedy)] {
                if !text.is_empty() {
                    writeln!(out, "      {:<width$}  {label}: {}", "", indented(text, width + 10 + label.len()))?;
                }
            }
        }
        Ok(())
    }

    /// Groups the checks that report the same problem. No group is empty.
    fn groups(&self) -> Vec<Vec<&CheckResult>> {
        let mut groups: Vec<Vec<&CheckResult>> = Vec::new();
        for check in &self.checks {
            let is_same = |other: &CheckResult| {
                (other.name, other.outcome, &other.why) == (check.name, check.outcome, &check.why)
            };
            match groups.iter_mut().find(|group| check.outcome != CheckSeverity::Ok && is_same(group[0])) {
                Some(group) => group.push(check),
                None => groups.push(vec![check]),
            }
        }
        groups
    }
}

/// Writes a paragraph below the name of a check. A command is never broken, so that it can be copied.
fn wrap(label: &str, text: &str, width: usize, out: &mut (dyn Write + Send)) -> std::io::Result<()> {
    if text.is_empty() {
        return Ok(());
    }
    let (first, next) = (format!("{:INDENT$}{label}", ""), " ".repeat(INDENT + label.len()));
    let options = printable::wrapping(width).initial_indent(&first).subsequent_indent(&next);
    writeln!(out, "{}", textwrap::fill(text, options.word_separator(WordSeparator::Custom(unbreakable_parts))))
}

/// Splits a text at the spaces outside backticks. A command of Kafka's tools extends to the end of the text. It is found
/// by the tool's name, because a remedy can come from the stored status of another process.
fn unbreakable_parts(text: &str) -> Box<dyn Iterator<Item = Word<'_>> + '_> {
    let mut parts = Vec::new();
    let mut start = 0;
    for (space, _) in text.match_indices(' ') {
        let part = &text[start..=space];
        let is_in_command = part.matches('`').count() % 2 == 1 || part.split(' ').any(|word| TOOLS.contains(&word));
        if !is_in_command {
            parts.push(part);
            start = space + 1;
        }
    }
    parts.push(&text[start..]);
    Box::new(parts.into_iter().map(Word::from))
}

fn distinct_lines<'a>(texts: impl Iterator<Item = &'a str>) -> String {
    let mut seen = HashSet::new();
    texts.filter(|text| seen.insert(*text)).collect::<Vec<_>>().join("\n")
}

/// Indents every line except the first.
fn indented(text: &str, by: usize) -> String {
    let mut lines = text.split('\n');
    let first = lines.next().unwrap_or_default().to_owned();
    lines.fold(first, |all, line| if line.is_empty() { all + "\n" } else { format!("{all}\n{:by$}{line}", "") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::admin::commands::AdminCommands;
    use crate::units::human_bytes as size;

    fn problems(checks: Vec<CheckResult>) -> String {
        let mut out = Vec::new();
        DoctorReport { checks }.problems(30, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn report() -> DoctorReport {
        DoctorReport {
            checks: vec![
                CheckResult::ok("server.version", "PostgreSQL 17.11"),
                CheckResult::warn("server.wal_cap", "no bound", "the disk may fill", "ALTER SYSTEM\nSET x"),
                CheckResult::skip("slot", "no slot"),
            ],
        }
    }

    #[test]
    fn the_report_has_a_line_for_each_check_and_its_remedy() {
        let mut out = Vec::new();
        report().text(&mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        let expected = "\
ok    server.version  PostgreSQL 17.11
skip  slot            not checked
                      why: no slot
warn  server.wal_cap  no bound
                      why: the disk may fill
                      do: ALTER SYSTEM
                          SET x
1 ok, 1 warning, 0 failed, 1 skipped
";
        assert_eq!(text, expected);
    }

    #[test]
    fn a_problem_of_several_topics_is_printed_once_and_failures_precede_warnings() {
        let replicas = |topic| CheckResult::warn("topic", topic, "a disk may fail", "add replicas");
        let checks = vec![
            CheckResult::fail("slot", "lost", "", ""),
            replicas("a"),
            CheckResult::ok("table", "found"),
            replicas("b"),
        ];
        let mut out = Vec::new();
        DoctorReport { checks }.text(&mut out).unwrap();
        let expected = "\
ok    table  found
fail  slot   lost
warn  topic  a
             b
             why: a disk may fail
             do: add replicas
Begin with the failures above: slot
1 ok, 1 warning, 1 failed, 0 skipped
";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn a_terminal_gets_only_the_problems_and_whole_commands() {
        let mut report = report();
        report.checks.push(CheckResult::fail(
            "slot",
            "the slot is lost for good",
            "",
            "now run `walpost recover --yes`",
        ));
        let mut out = Vec::new();
        report.problems(30, &mut out).unwrap();
        let expected = "\
fail  slot
      the slot is lost for
      good
      do: now run
          `walpost recover --yes`

warn  server.wal_cap
      no bound
      why: the disk may fill
      do: ALTER SYSTEM
          SET x

Begin with the failures above: slot
1 ok, 1 warning, 1 failed, 1 skipped
";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn a_terminal_gets_statements_and_kafka_commands_on_one_line() {
        let sql = "vacuum (analyze) public.outbox_messages";
        let command = AdminCommands::default().create("orders");
        let text = problems(vec![
            CheckResult::warn("table", "", "", sql).with_sql_remedy(),
            CheckResult::warn("topic", "", "", format!("run {command}")),
        ]);
        assert!(text.contains(&format!("\n      do: {sql}\n")) && text.contains(&command), "{text}");
    }

    #[test]
    fn a_verdict_hides_only_the_checks_that_it_includes() {
        let warning = |name, saw, oid| CheckResult::warn(name, saw, "", "").about(CheckedObject::Table { oid });
        let text = problems(vec![
            warning("table.rows", "included", 1),
            warning("table.rows", "other table", 2),
            warning("table.schema_prefix", "differ", 1),
            warning(switch::NAME, "would differ", 1).including(vec!["table.rows"]),
        ]);
        assert!(
            !text.contains("included") && text.contains("other table") && text.contains("table.schema_prefix"),
            "{text}"
        );
    }

    #[test]
    fn only_a_failed_check_fails_the_report() {
        let mut report = report();
        assert!(!report.failed());
        assert_eq!(report.json()["ok"], true);
        report.checks.push(CheckResult::fail("slot.lost", "gone", "rows", "recover"));
        assert!(report.failed());
        let json = report.json();
        assert_eq!(json["ok"], false);
        assert_eq!(json["checks"][3]["outcome"], "fail");
        assert_eq!(json["checks"][1]["remedy"], "ALTER SYSTEM\nSET x");
    }

    #[test]
    fn sizes_are_printed_in_a_suitable_unit() {
        assert_eq!(size(512), "512 B");
        assert_eq!(size(1536), "1.5 KiB");
        assert_eq!(size(3 << 30), "3.0 GiB");
    }
}
