//! One step of a setup, and its place in a printed script.

/// The kind of object that a step creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetupObjectKind {
    Table,
    Schema,
    Publication,
    Grants,
    Slot,
    /// An optional object for the application's use.
    Piece,
}

/// The parts of a printed script, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScriptPart {
    /// The statements on the application's tables and roles that need nothing of walpost.
    Application,
    Walpost,
    /// The statements on the application's tables that need walpost's objects or block writers. A migration holds its
    /// locks until it commits, so these must follow the slow ones.
    Announced,
    Slot,
}

/// One step of a plan, which creates an object unless it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetupStep {
    pub kind: SetupObjectKind,
    /// A description of the object, such as "publication walpost for table public.outbox_messages".
    pub title: String,
    /// The statements that create the object. They are empty if it exists.
    pub sql: String,
    /// Whether the statements must run in a transaction of their own.
    pub transaction: bool,
    pub done: bool,
    pub part: ScriptPart,
    /// What a step outside the first part does to the application's objects. A script lists this at its top.
    pub effects: Vec<String>,
    /// The steps of which this one consists, if a script prints them separately.
    pieces: Vec<SetupStep>,
}

impl SetupStep {
    pub(super) fn done(kind: SetupObjectKind, title: String) -> SetupStep {
        SetupStep { done: true, ..SetupStep::todo(kind, title, String::new()) }
    }

    pub(crate) fn todo(kind: SetupObjectKind, title: String, sql: String) -> SetupStep {
        let part = match kind {
            SetupObjectKind::Table | SetupObjectKind::Publication | SetupObjectKind::Grants => ScriptPart::Application,
            SetupObjectKind::Schema | SetupObjectKind::Piece => ScriptPart::Walpost,
            SetupObjectKind::Slot => ScriptPart::Slot,
        };
        SetupStep { kind, title, sql, transaction: false, done: false, part, effects: Vec::new(), pieces: Vec::new() }
    }

    /// Returns a step that runs its `pieces` together, while a script prints each in its own part.
    pub(crate) fn joined(kind: SetupObjectKind, title: String, pieces: Vec<SetupStep>) -> SetupStep {
        let sql = pieces.iter().map(|piece| piece.sql.as_str()).collect::<Vec<_>>().join("\n");
        SetupStep { pieces, ..SetupStep::todo(kind, title, sql) }
    }

    pub(crate) fn in_transaction(self) -> SetupStep {
        SetupStep { transaction: true, ..self }
    }

    pub(crate) fn in_part(self, part: ScriptPart) -> SetupStep {
        SetupStep { part, ..self }
    }

    /// Adds an effect, and moves the step to the part that makes the announced changes.
    pub(crate) fn announcing(mut self, effect: String) -> SetupStep {
        self.effects.push(effect);
        self.in_part(ScriptPart::Announced)
    }

    /// Returns the steps that a script prints for this one.
    pub(crate) fn pieces(&self) -> &[SetupStep] {
        if self.pieces.is_empty() { std::slice::from_ref(self) } else { &self.pieces }
    }

    /// Returns the statements as a script for `psql` or a migration.
    pub fn script(&self) -> String {
        let sql = self.sql.trim_end();
        if self.transaction { format!("BEGIN;\n{sql}\nCOMMIT;") } else { sql.to_owned() }
    }
}
