//! Completes and checks the settings of each table after all layers have been read.

use super::{Config, Environment, Problem};

/// The start of a reference to an environment variable in `route.topic`.
const VARIABLE: &str = "{env:";

pub(super) fn complete(config: &mut Config, environment: &Environment, problems: &mut Vec<Problem>) {
    let mut complete = |config: &mut Config| {
        config.connect.complete();
        match with_variables(&config.route.topic, environment) {
            Ok(topic) => config.route.topic = topic,
            // Several tables can share one template, whose problem is reported only once.
            Err(text) if problems.iter().any(|problem| problem.text == text) => {}
            Err(text) => problems.push(Problem { source: None, key: Some("route.topic".to_owned()), text }),
        }
    };
    complete(config);
    config.further.iter_mut().for_each(complete);
}

/// Replaces each `{env:NAME}` of a topic template with the value of the variable.
fn with_variables(template: &str, environment: &Environment) -> Result<String, String> {
    let (mut text, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once(VARIABLE)
        && let Some((name, after)) = after.split_once('}')
    {
        let value =
            environment.get_foreign(name).ok_or_else(|| format!("uses the variable {name}, which is not set"))?;
        if value.contains(['{', '}']) {
            return Err(format!("uses the variable {name}, whose value contains a brace, which is not allowed in a topic name"));
        }
        text.extend([before, value.trim()]);
        rest = after;
    }
    Ok(text + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_in_the_topic_is_replaced_and_must_be_set() {
        let environment: Environment = [("STAGE", "dev"), ("ODD", "{id}")].into_iter().collect();
        let topic = |template| with_variables(template, &environment);
        assert_eq!(topic("{env:STAGE}.{aggregate_type}.{env:STAGE}").unwrap(), "dev.{aggregate_type}.dev");
        assert!(topic("{env:OTHER}").unwrap_err().contains("OTHER, which is not set"));
        assert!(topic("{env:ODD}").unwrap_err().contains("contains a brace"));
    }
}
