-- Any role that may call pg_logical_emit_message can publish events, and by default every role may. This script revokes
-- that privilege. Afterwards, grant it to the roles that need it:
--   GRANT EXECUTE ON FUNCTION pg_logical_emit_message(boolean, text, text) TO your_application;
-- From Postgres 17 on, the function has a fourth argument of type boolean.
DO $$
DECLARE emit text;
BEGIN
    FOR emit IN SELECT oid::regprocedure FROM pg_proc
        WHERE proname = 'pg_logical_emit_message' AND pronamespace = 'pg_catalog'::regnamespace
    LOOP
        EXECUTE 'REVOKE EXECUTE ON FUNCTION ' || emit || ' FROM PUBLIC';
        -- If this role does not own the function, REVOKE only prints a warning.
        IF has_function_privilege('public', emit, 'EXECUTE') THEN
            RAISE insufficient_privilege USING
                MESSAGE = 'could not revoke ' || emit || ' from PUBLIC', HINT = 'Run this script as a superuser.';
        END IF;
    END LOOP;
END $$;
