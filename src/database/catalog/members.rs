//! Finds the tables that a list selects, and decides whether a change of the publication's members can have cost rows.

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::fingerprint::{self, StoredFingerprint};
use super::{RelationKind, TableFacts};
use crate::config::{Outbox, TABLES_MAX, TableList};
use crate::names::TableName;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{Client, QueryError};

/// A table that is in the publication, or that the settings select.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct SurveyedTable {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    pub kind: RelationKind,
    pub is_published: bool,
    /// Whether it inherits from another table of the survey, whose inspection then reports it.
    pub is_child: bool,
    /// The transaction that created the table. It is read only if the table is not published, and does not
    /// look like a detached partition.
    pub created_by: Option<u32>,
    /// The entry of the settings that selects the table.
    pub entry: Option<usize>,
}

impl SurveyedTable {
    pub(crate) fn table_name(&self) -> TableName {
        TableName::qualified(&self.schema, &self.name)
    }
}

fn entry_of(list: &TableList, recorded: &TableFacts, oid: u32, schema: &str, name: &str) -> Option<usize> {
    list.entry_of(schema, name).or((oid == recorded.oid).then_some(0))
}

/// Returns the tables with their digest, or `None` if the digest is still `known`. The list is cut off shortly after
/// [`TABLES_MAX`], and prefers published tables.
pub(crate) async fn survey(
    client: &Client,
    outbox: &Outbox,
    known: &str,
) -> Result<Option<(String, Vec<SurveyedTable>)>, QueryError> {
    let entries = outbox.list.entries().iter().map(|entry| &entry.pattern);
    let named = entries.clone().filter_map(|it| Some((it.exact()?.schema.as_deref()?, it.exact()?.name.as_str())));
    let (schemas, names): (Vec<&str>, Vec<&str>) = named.unzip();
    let patterns =
        entries.filter(|it| it.exact().is_none()).fold("false".to_owned(), |all, it| all + " OR " + &it.sql());
    let statement = statement!(table_list, survey).replace("{patterns}", &patterns);
    let recorded = super::recorded_table(client, outbox).await?;
    let params: Params<'_> =
        &[&outbox.postgres.publication, &recorded.oid, &schemas, &names, &(TABLES_MAX as i64 + 2), &known];
    let found: Option<(String, Json<Vec<SurveyedTable>>)> =
        query::read(client, "the tables").first(&statement, params).await?;
    let Some((digest, Json(mut tables))) = found else { return Ok(None) };
    for table in &mut tables {
        table.entry = entry_of(&outbox.list, &recorded, table.oid, &table.schema, &table.name);
    }
    exclude_scheduled(client, &outbox.list, &mut tables).await?;
    Ok(Some((digest, tables)))
}

/// A pattern never selects a table of scheduled events, whose rows would be published before they are due.
async fn exclude_scheduled(
    client: &Client,
    list: &TableList,
    tables: &mut Vec<SurveyedTable>,
) -> Result<(), QueryError> {
    let matches = tables.iter().filter(|table| table.entry.is_some_and(|entry| list.is_pattern(entry)));
    let oids: Vec<u32> = matches.map(|table| table.oid).collect();
    if oids.is_empty() {
        return Ok(());
    }
    let scheduled = super::scheduled::among(client, &oids).await?;
    tables.retain(|table| table.is_published || !scheduled.contains(&table.oid));
    for table in tables.iter_mut().filter(|table| scheduled.contains(&table.oid)) {
        table.entry = None;
    }
    Ok(())
}

/// A table's entry in the publication.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    /// The OID and the `xmin` of the entry, which change whenever the entry does.
    version: String,
    /// If this is true, the entry was already part of the recorded fingerprint.
    #[serde(default, skip_serializing)]
    is_behind_horizon: bool,
    /// Whether it is an ancestor, a partition or a child of `postgres.table`.
    #[serde(default, skip_serializing)]
    is_relative: bool,
    /// Whether a relay of this outbox has ever served it.
    #[serde(default, skip_serializing)]
    was_served: bool,
    /// Whether the settings leave it out.
    #[serde(skip)]
    pub is_foreign: bool,
    /// Whether a relay may have skipped some of its rows as foreign. This lasts until the table has a gap.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_skipped: bool,
}

/// Returns the members that the publication of a slot had when they were last stored.
pub(crate) async fn stored(client: &Client, slot: &str) -> Result<Vec<Member>, QueryError> {
    let members: Option<_> =
        query::read(client, "walpost.table_lists").json(statement!(table_list, last_members), &[&slot]).await?;
    Ok(members.unwrap_or_default())
}

/// The publication as the checkpoint has recorded it, and as it is now.
#[derive(Debug, Deserialize)]
pub(crate) struct MemberChange {
    pub recorded: StoredFingerprint,
    pub current: String,
    /// The members that were stored last, and whether they belong to `recorded`. They do not if a recovery has
    /// written it.
    #[serde(default)]
    last: Option<(Vec<Member>, bool)>,
    /// The members that belong to `recorded`, if they are known.
    #[serde(skip)]
    pub stored: Option<Vec<Member>>,
    /// Whether `stored` comes from `walpost.table_lists`.
    #[serde(skip)]
    pub is_stored: bool,
    pub members: Vec<Member>,
    #[serde(skip)]
    pub dropped: Vec<u32>,
}

/// Compares the publication with its checkpoint, if there is one.
pub(crate) async fn compare(
    client: &Client,
    version: u32,
    outbox: &Outbox,
    first: &TableFacts,
) -> Result<Option<MemberChange>, QueryError> {
    let statement = statement!(table_list, compare).replace("{fingerprint}", &fingerprint::expression(version));
    let params: Params<'_> = &[
        &outbox.postgres.publication,
        &first.schema,
        &first.name,
        &outbox.postgres.slot,
        &first.oid,
        &outbox.postgres.outbox_name(),
    ];
    let change: Option<MemberChange> = query::checkpoint(client, "read").json(&statement, params).await?;
    Ok(change.map(|change| change.completed(outbox, first)))
}

/// Returns the result of [`compare`], or `None` if rows may be missing from the stream.
///
/// No row is missing if tables were dropped, if the matches of a pattern were renamed, or if tables that the settings do
/// not select were added or removed. `joining` are new tables for whose earlier rows the current transaction provides.
pub(crate) async fn harmless_change(
    client: &Client,
    version: u32,
    outbox: &Outbox,
    first: &TableFacts,
    joining: &[u32],
) -> Result<Option<MemberChange>, QueryError> {
    let Some(mut change) = compare(client, version, outbox, first).await? else { return Ok(None) };
    change.members.iter_mut().filter(|it| joining.contains(&it.oid)).for_each(|it| it.is_skipped = false);
    if change.recorded == change.current {
        return Ok(Some(change));
    }
    if !outbox.kind().tables_can_change()
        && (change.stored.is_none() || !fingerprint::only_entries_differ(&change.recorded, &change.current))
    {
        return Ok(None);
    }
    let Some(left) = change.tables_that_left(&outbox.list, first, joining) else { return Ok(None) };
    let existing = super::tables_with_oids(client, &left).await?;
    let may_leave = |table: &TableFacts| {
        let was = change.stored.iter().flatten().find(|was| was.oid == table.oid);
        let is_selected = entry_of(&outbox.list, first, table.oid, &table.schema, &table.name).is_some();
        let is_ancestor = first.ancestors.iter().any(|ancestor| ancestor.oid == table.oid);
        was.is_some_and(|was| was.is_skipped || !is_named(&outbox.list, was) && !is_selected && !is_ancestor)
    };
    let is_harmless = existing.iter().all(may_leave);
    change.dropped = left.into_iter().filter(|oid| existing.iter().all(|table| table.oid != *oid)).collect();
    Ok(is_harmless.then_some(change))
}

fn is_named(list: &TableList, member: &Member) -> bool {
    list.entries().iter().any(|entry| entry.pattern.exact().is_some_and(|name| name.is(&member.schema, &member.name)))
}

impl MemberChange {
    /// Derives the fields that the statement does not return.
    fn completed(mut self, outbox: &Outbox, first: &TableFacts) -> MemberChange {
        let last = self.last.take();
        self.is_stored = matches!(last, Some((_, true)));
        self.stored = match &last {
            Some((members, true)) => Some(members.clone()),
            _ => self.members_before_others(),
        };
        let previous = last.as_ref().map(|(members, _)| members).or(self.stored.as_ref());
        let were_skipped: Option<HashMap<u32, bool>> =
            previous.map(|members| members.iter().map(|was| (was.oid, was.is_skipped)).collect());
        for member in &mut self.members {
            member.is_foreign = !member.is_relative
                && outbox.list.with_oid(member.oid).is_none()
                && entry_of(&outbox.list, first, member.oid, &member.schema, &member.name).is_none();
            let was_skipped = were_skipped.as_ref().map_or(Some(false), |all| all.get(&member.oid).copied());
            member.is_skipped = match was_skipped {
                // The rows of a table that replaces a single outbox take a recovery or an accepted gap.
                Some(true) => member.oid != first.oid || outbox.kind().tables_can_change(),
                // A table that has been served all along is more likely missing from the settings by mistake.
                Some(false) => member.is_foreign && !member.was_served,
                None => member.is_foreign,
            };
        }
        self
    }

    /// Returns the members that the recorded fingerprint lists, if the publication has only gained others.
    fn members_before_others(&self) -> Option<Vec<Member>> {
        let entries = fingerprint::entries(&self.recorded);
        let kept = Vec::from_iter(self.members.iter().filter(|it| entries.contains(&&*it.version)).cloned());
        let has_gained = kept.len() == entries.len() && kept.len() < self.members.len();
        (has_gained && fingerprint::only_entries_differ(&self.recorded, &self.current)).then_some(kept)
    }

    /// Returns the tables that the publication has gained, apart from those that are skipped.
    pub(crate) fn added(&self) -> Vec<u32> {
        let Some(stored) = &self.stored else { return Vec::new() };
        let stored: HashSet<u32> = stored.iter().map(|member| member.oid).collect();
        self.members.iter().filter(|it| !it.is_skipped && !stored.contains(&it.oid)).map(|it| it.oid).collect()
    }

    /// Returns the tables whose rows were skipped, and that the settings now select.
    pub(crate) fn named_late(&self) -> Vec<u32> {
        self.members.iter().filter(|it| it.is_skipped && !it.is_foreign && !it.is_relative).map(|it| it.oid).collect()
    }

    /// Returns whether `walpost.table_lists` has exactly these members.
    pub(crate) fn is_up_to_date(&self) -> bool {
        let skipped =
            |members: &[Member]| HashSet::<u32>::from_iter(members.iter().filter(|it| it.is_skipped).map(|it| it.oid));
        self.is_stored
            && self.recorded == self.current
            && self.stored.as_deref().map(skipped) == Some(skipped(&self.members))
    }

    /// Returns the recorded tables that the publication no longer has, or `None` if it has changed in another way.
    fn tables_that_left(&self, list: &TableList, first: &TableFacts, joining: &[u32]) -> Option<Vec<u32>> {
        fingerprint::only_tables_differ(&self.recorded, &self.current).then_some(())?;
        let is_exempt = |member: &Member| member.is_skipped || joining.contains(&member.oid);
        let mut kept = self.members.iter().filter(|member| !is_exempt(member));
        if let Some(stored) = &self.stored {
            let mut left: HashMap<u32, &Member> = stored.iter().map(|was| (was.oid, was)).collect();
            self.members.iter().filter(|member| is_exempt(member)).for_each(|member| _ = left.remove(&member.oid));
            let is_unchanged = |now: &Member| {
                left.remove(&now.oid).is_some_and(|was| {
                    was.version == now.version
                        && ((&was.schema, &was.name) == (&now.schema, &now.name) || !is_named(list, was))
                })
            };
            return kept.all(is_unchanged).then(|| left.into_keys().collect());
        }
        kept.clone().all(|it| entry_of(list, first, it.oid, &it.schema, &it.name).is_some()).then_some(())?;
        if fingerprint::agree(&self.recorded, &self.current, &["tables", "names"]) {
            return Some(Vec::new());
        }
        let mut left = fingerprint::table_oids(&self.recorded)?;
        kept.all(|member| member.is_behind_horizon && left.contains(&member.oid)).then_some(())?;
        left.retain(|oid| self.members.iter().all(|member| member.oid != *oid));
        Some(left).filter(|left| !left.is_empty())
    }
}
