//! The benchmark writes its tables into blocks of the manual. A missing block would make it fail only after all of its
//! measurements.

use crate::RepositoryFile;

#[test]
fn each_table_of_the_benchmark_has_its_block() {
    let source = RepositoryFile::read("benches/comparison/tables.rs").text;
    let (_, blocks) = source.split_once("pub const BLOCKS").expect("the list of tables");
    let entries: Vec<&str> = blocks.lines().skip(1).take_while(|line| *line != "];").collect();
    assert!(!entries.is_empty(), "the benchmark lists no table");
    for entry in entries {
        let quoted: Vec<&str> = entry.split('"').skip(1).step_by(2).collect();
        let (page, name) = match quoted[..] {
            [page, name] => (page, name),
            [name] => ("docs/development/benchmark.md", name),
            _ => panic!("this entry names no table: {entry}"),
        };
        let marker = format!("<!-- bench: {name} -->\n");
        assert!(RepositoryFile::read(page).text.contains(&marker), "{page} lacks the block {marker}");
    }
}
