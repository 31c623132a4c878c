-- Anyone who may call the function can publish events. Everybody may, unless that is taken back; then grant it to those who shall:
--   GRANT EXECUTE ON FUNCTION pg_logical_emit_message(boolean, text, text) TO your_application;
-- From version 17 on it has a fourth argument, a boolean.
DO $$
DECLARE emit text;
BEGIN
    FOR emit IN SELECT oid::regprocedure FROM pg_proc WHERE proname = 'pg_logical_emit_message' AND pronamespace = 'pg_catalog'::regnamespace
    LOOP
        EXECUTE 'REVOKE EXECUTE ON FUNCTION ' || emit || ' FROM PUBLIC';
    END LOOP;
END $$;
