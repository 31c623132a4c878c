//! Defines the settings for logging in to Postgres and Kafka with tokens.

use super::{Kind, Setting};

pub(super) const POSTGRES_TOKEN_FILE: Setting = Setting::new(
    "postgres.token_file",
    Kind::Path(|c, path| c.postgres.token.file = Some(path)),
    "A file that contains an access token, which walpost sends as the password. Another program must renew the \
     token. Tokens require TLS",
)
.unset("walpost reads no token file", "\"/run/tokens/postgres\"");

pub(super) const POSTGRES_TOKEN_COMMAND: Setting = Setting::new(
    "postgres.token_command",
    Kind::Text(|c, text| c.postgres.token.set_command(text)),
    "A command that prints an access token, which walpost sends as the password. walpost runs it without a shell, \
     and again before the token expires",
)
.unset("walpost runs no token command", "\"gcloud sql generate-login-token\"");

pub(super) const POSTGRES_AWS_IAM: Setting = Setting::new(
    "postgres.aws_iam",
    Kind::Switch(|c, on| c.postgres.token.aws_iam = on),
    "Whether walpost logs in to Amazon RDS or Aurora with AWS IAM credentials",
)
.default("false");

pub(super) const KAFKA_TOKEN_FILE: Setting = Setting::new(
    "kafka.token_file",
    Kind::Path(|c, path| c.kafka.token.file = Some(path)),
    "A file that contains an access token for SASL/OAUTHBEARER. Another program must renew the token",
)
.unset("walpost reads no token file", "\"/run/tokens/kafka\"");

pub(super) const KAFKA_TOKEN_COMMAND: Setting = Setting::new(
    "kafka.token_command",
    Kind::Text(|c, text| c.kafka.token.set_command(text)),
    "A command that prints an access token for SASL/OAUTHBEARER. walpost runs it without a shell, and again before \
     the token expires",
)
.unset("walpost runs no token command", "\"/usr/local/bin/kafka-token\"");

pub(super) const KAFKA_AWS_IAM: Setting = Setting::new(
    "kafka.aws_iam",
    Kind::Switch(|c, on| c.kafka.token.aws_iam = on),
    "Whether walpost logs in to Amazon MSK with AWS IAM credentials",
)
.default("false");
