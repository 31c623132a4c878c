// Lets a broker ask a URL whether an OAUTHBEARER token is valid.
// The response is the token's expiry in milliseconds, or 0. The principal or the reason can follow after a space.

import java.io.IOException;
import java.net.URI;
import java.net.URLConnection;
import java.util.List;
import java.util.Map;
import java.util.Set;
import javax.security.auth.callback.Callback;
import javax.security.auth.callback.UnsupportedCallbackException;
import javax.security.auth.login.AppConfigurationEntry;
import org.apache.kafka.common.security.auth.AuthenticateCallbackHandler;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerToken;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallback;

public class TokenValidator implements AuthenticateCallbackHandler {
  private record Token(String value, long lifetimeMs, Set<String> scope, String principalName, Long startTimeMs)
      implements OAuthBearerToken {}

  private URI validator;

  @Override
  public void configure(Map<String, ?> settings, String mechanism, List<AppConfigurationEntry> entries) {
    validator = URI.create((String) entries.get(0).getOptions().get("validator"));
  }

  @Override
  public void handle(Callback[] callbacks) throws IOException, UnsupportedCallbackException {
    for (Callback callback : callbacks) {
      if (!(callback instanceof OAuthBearerValidatorCallback login)) {
        throw new UnsupportedCallbackException(callback);
      }
      URLConnection connection = validator.toURL().openConnection();
      connection.setDoOutput(true);
      connection.getOutputStream().write(login.tokenValue().getBytes());
      String[] response = new String(connection.getInputStream().readAllBytes()).split(" ", 2);
      long expiry = Long.parseLong(response[0]);
      if (expiry == 0) {
        login.error(response.length > 1 ? response[1] : "invalid_token", null, null);
      } else {
        login.token(new Token(login.tokenValue(), expiry, Set.of(), response.length > 1 ? response[1] : "relay", null));
      }
    }
  }

  @Override
  public void close() {}
}
