//! Tests that no input, in any position, reveals a secret or causes a panic.

use proptest::prelude::*;

use super::*;

proptest! {
    #[test]
    fn no_secret_is_ever_shown(secret in "[A-Za-z0-9+/]{12,40}") {
        let url = format!("postgres://walpost:{secret}@h/d");
        let file = File::new(&format!(
            "[postgres]\nurl = \"{url}\"\n[kafka.properties]\nsasl.password = \"{secret}\"\n\
             \"ssl.key.password\" = \"{secret}\""
        ));
        let mut given = file.given();
        given.settings.push(("postgres.url", "--database-url".to_owned(), Secret::new(&url)));
        given.properties.push(("sasl.oauthbearer.client.secret".to_owned(), Secret::new(&secret)));
        let variables = environment([
            ("WALPOST_POSTGRES_PASSWORD", secret.as_str()),
            ("WALPOST_KAFKA_SSL_KEYSTORE_PASSWORD", &secret),
            ("DATABASE_URL", &url),
            ("WALPOST_HTTP_TOKEN", &secret),
        ]);
        let loaded = load(&given, &variables, RequiredServers::default()).unwrap();
        prop_assert!(everything(&loaded.settings).matches(&secret).count() >= 5);
        let printed = [show::toml(&loaded), show::json(&loaded).to_string(), format!("{loaded:?} {variables:?}")];
        for printed in printed {
            prop_assert!(!printed.contains(&secret), "{printed}");
        }
    }

    /// These secrets have the wrong name or type, or are in the wrong setting.
    #[test]
    fn no_problem_shows_a_secret(secret in "[A-Za-z0-9+/]{12,40}") {
        let url = format!("postgres://walpost:{secret}@h/d");
        let file = File::new(&format!(
            "databse_url = \"{url}\"\n\
             [postgres]\n\
             url = [\"{url}\"]\n\
             pasword = \"{secret}\"\n\
             [kafka]\n\
             sasl = \"{secret}\"\n\
             [kafka.properties]\n\
             sasl.pasword = \"{secret}\"\n\
             sasl.password = {{ x = \"{secret}\" }}"
        ));
        let mut given = file.given();
        given.settings.push(("kafka.brokers", "--brokers".to_owned(), Secret::new(&url)));
        given.settings.push(("postgres.slot", "--slot".to_owned(), Secret::new(format!("password={secret}"))));
        given.properties.push(("sasl.pasword".to_owned(), Secret::new(&secret)));
        let variables = environment([("WALPOST_HTTP", url.as_str()), ("WALPOST_PASSWORD", &secret)]);
        let errors = load(&given, &variables, RequiredServers::default()).unwrap_err();
        prop_assert!(errors.problems.len() >= 8, "{errors}");
        prop_assert!(!errors.to_string().contains(&secret), "{errors}");
        let debug = format!("{errors:?}");
        prop_assert!(!debug.contains(&secret), "{debug}");
    }

    #[test]
    fn no_file_makes_it_panic(text in ".{0,200}", bytes in "[a-z\\[\\]=\"'.#\n{}, 0-9]{0,200}") {
        let _ = from_file(&text);
        let _ = from_file(&bytes);
    }
}
