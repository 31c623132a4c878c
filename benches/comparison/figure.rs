//! A measured figure with its goal, and the table that presents such figures.

use super::markdown::{self, number};

pub struct Figure {
    title: &'static str,
    value: f64,
    goal: Goal,
}

#[derive(Clone, Copy)]
pub enum Goal {
    None,
    Zero,
    Below(f64),
    AtMost(f64),
    AtLeast(f64),
}

impl Figure {
    pub fn new(title: &'static str, value: f64, goal: Goal) -> Figure {
        eprintln!("bench: {title}: {}", number(value));
        Figure { title, value, goal }
    }

    pub fn misses_goal(&self) -> bool {
        let is_met = match self.goal {
            Goal::None => true,
            Goal::Zero => self.value == 0.0,
            Goal::Below(limit) => self.value < limit,
            Goal::AtMost(limit) => self.value <= limit,
            Goal::AtLeast(limit) => self.value >= limit,
        };
        !is_met
    }

    fn row(&self) -> Vec<String> {
        let verdict = if self.misses_goal() { "missed" } else { "met" };
        let goal = match self.goal {
            Goal::None => String::new(),
            Goal::Zero => format!("0 ({verdict})"),
            Goal::Below(limit) => format!("below {} ({verdict})", number(limit)),
            Goal::AtMost(limit) => format!("at most {} ({verdict})", number(limit)),
            Goal::AtLeast(limit) => format!("at least {} ({verdict})", number(limit)),
        };
        vec![self.title.to_owned(), number(self.value), goal]
    }
}

pub fn table(figures: &[Figure]) -> String {
    markdown::table(1, &["Figure", "Result", "Goal"], &Vec::from_iter(figures.iter().map(Figure::row)))
}
